// Command mixed is the Go half of tests/integration/go/test_mixed.py: producers, a member and a worker on one
// topic, which print all that they do. The first line of input stops the producers, and its end the others.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"sync"
	"time"

	"millpond.invalid/millpond"
)

const topic = "mixed"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx, stop := context.WithCancel(context.Background())
	sending, stopSending := context.WithCancel(ctx)
	events := slog.NewJSONHandler(os.Stdout, &slog.HandlerOptions{Level: slog.LevelDebug})
	client := must(millpond.Connect(ctx, "", millpond.WithLogger(slog.New(events))))
	consumer := must(client.NewConsumer(ctx, []string{topic}, millpond.InGroup("readers")))
	var readers, producers sync.WaitGroup
	readers.Go(func() {
		askedAt := time.Now()
		for r, err := range consumer.Records(ctx) {
			must(r, err)
			fmt.Printf("read %s %d %d %d\n", r.Value, r.Partition, r.Offset, askedAt.UnixMicro())
			askedAt = time.Now()
		}
	})
	readers.Go(func() {
		must(0, client.Work(ctx, topic, "workers", func(_ context.Context, m *millpond.Message) error {
			time.Sleep(20 * time.Millisecond) // so that every kill finds messages in work
			fmt.Printf("handled %s %d %d\n", m.Value, m.Partition, m.Offset)
			return nil
		}, millpond.Concurrency(32)))
	})
	for _, codec := range []millpond.Compression{millpond.NoCompression, millpond.LZ4} {
		producer := must(client.NewProducer(millpond.Compress(codec)))
		producers.Go(func() { produce(sending, producer, fmt.Sprint("go", codec)) })
	}
	input := bufio.NewReader(os.Stdin)
	_, _ = input.ReadString('\n')
	stopSending()
	producers.Wait()
	fmt.Println("sent all")
	_, _ = io.Copy(io.Discard, input)
	stop()
	readers.Wait()
	must(0, client.Close())
}

func produce(sending context.Context, producer *millpond.Producer, name string) {
	ctx, room := context.Background(), make(chan bool, 500)
	var waiting sync.WaitGroup
	defer waiting.Wait()
	for n := 0; sending.Err() == nil; n++ {
		record := millpond.Record{Topic: topic, Value: fmt.Appendf(nil, "%s-%d", name, n)}
		if n%2 == 0 {
			record.Key = fmt.Append(nil, n%50)
		}
		room <- true
		delivery := must(producer.Enqueue(ctx, record))
		waiting.Go(func() {
			ack := must(delivery.Wait(ctx))
			fmt.Printf("acked %s %d %d\n", record.Value, ack.Partition, ack.Offset)
			<-room
		})
		time.Sleep(5 * time.Millisecond)
	}
}
