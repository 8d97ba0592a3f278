// Command bench does one piece of work for bench/go_client.py, and prints its seconds:
//
//	bench millpond|franz-go WORK ADDRESS TOPIC COUNT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"millpond.invalid/millpond"
)

var value = make([]byte, 100)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	run := map[string]func(context.Context, string, string, string, int) time.Duration{
		"millpond": ours,
		"franz-go": franz,
	}
	fmt.Println(
		run[os.Args[1]](ctx, os.Args[2], os.Args[3], os.Args[4], must(strconv.Atoi(os.Args[5]))).Seconds(),
	)
}

func ours(ctx context.Context, work, address, topic string, count int) time.Duration {
	client := must(millpond.Connect(ctx, address))
	defer client.Close()
	producer, record := must(client.NewProducer()), millpond.Record{Topic: topic, Value: value}
	began := time.Now()
	switch work {
	case "write", "bulk":
		for range count {
			must(producer.Enqueue(ctx, record))
		}
		must(0, producer.Flush(ctx))
	case "send":
		for range count {
			must(producer.Send(ctx, record))
		}
	case "read":
		consumer := must(client.NewConsumer(ctx, []string{topic}))
		for range count {
			must(consumer.Next(ctx))
		}
	case "work":
		working, stop := context.WithCancel(ctx)
		defer stop()
		var handled atomic.Int64
		must(0, client.Work(working, topic, topic, func(context.Context, *millpond.Message) error {
			if handled.Add(1) == int64(count) {
				stop()
			}
			return nil
		}, millpond.Concurrency(16)))
		must(0, ctx.Err())
	}
	return time.Since(began)
}

func franz(ctx context.Context, work, address, topic string, count int) time.Duration {
	client := must(kgo.NewClient(kgo.SeedBrokers(address), kgo.DefaultProduceTopic(topic),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MaxBufferedRecords(250_000)))
	defer client.Close()
	must(0, client.Ping(ctx))
	began := time.Now()
	switch work {
	case "write", "bulk":
		for range count {
			client.Produce(ctx, &kgo.Record{Value: value}, func(_ *kgo.Record, err error) { must(0, err) })
		}
		must(0, client.Flush(ctx))
	case "send":
		for range count {
			must(0, client.ProduceSync(ctx, &kgo.Record{Value: value}).FirstErr())
		}
	case "read":
		for client.AddConsumeTopics(topic); count > 0; {
			fetches := client.PollFetches(ctx)
			must(0, fetches.Err())
			fetches.EachRecord(func(*kgo.Record) { count-- })
		}
	}
	return time.Since(began)
}
