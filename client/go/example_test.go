package millpond_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"millpond.invalid/millpond"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func Example() {
	ctx := context.Background()
	client, err := millpond.Connect(ctx, "")
	check(err)
	defer client.Close()
	check(client.DeclareTopic(ctx, millpond.Topic{Name: "greetings"}))

	producer, err := client.NewProducer(millpond.Compress(millpond.Zstd))
	check(err)
	_, err = producer.Send(
		ctx,
		millpond.Record{Topic: "greetings", Key: []byte("ann"), Value: []byte("hello")},
	)
	check(err)

	consumer, err := client.NewConsumer(ctx, []string{"greetings"}, millpond.InGroup("greeters"))
	check(err)
	for record, err := range consumer.Records(ctx) {
		check(err)
		fmt.Printf("%s: %s\n", record.Key, record.Value)
		check(consumer.Commit(ctx))
		break
	}
	// Output: ann: hello
}

func ExampleClient_Work() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	client, err := millpond.Connect(ctx, "")
	check(err)
	defer client.Close()
	check(client.DeclareTopic(ctx, millpond.Topic{Name: "mails"}))
	producer, err := client.NewProducer()
	check(err)
	_, err = producer.Send(
		ctx,
		millpond.Record{Topic: "mails", Value: []byte("ann")},
		millpond.AtPriority(millpond.High),
	)
	check(err)

	check(client.Work(ctx, "mails", "senders", func(_ context.Context, m *millpond.Message) error {
		if m.Attempt == 1 {
			return errors.New("the mail server is busy")
		}
		fmt.Printf("sent to %s at attempt %d\n", m.Value, m.Attempt)
		stop()
		return nil
	}, millpond.Concurrency(8), millpond.Retries(10*time.Millisecond, time.Minute)))
	// Output: sent to ann at attempt 2
}

func ExampleTasks_Enqueue() {
	ctx := context.Background()
	client, err := millpond.Connect(ctx, "")
	check(err)
	defer client.Close()
	producer, err := client.NewProducer()
	check(err)

	job, err := producer.Tasks("shop").Enqueue(ctx, "add", map[string]any{"a": 1, "b": 2})
	check(err)
	var sum int
	check(job.Result(ctx, &sum))
	fmt.Println(sum)
}
