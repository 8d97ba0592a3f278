// Copies a topic in a consumer group with kafka-go, at least once: kafka-go ADDRESS GROUP INPUT OUTPUT
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	address, group, input, output := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: []string{address}, GroupID: group, Topic: input, ErrorLogger: log.Default(),
	})
	defer reader.Close()
	// By default a writer asks for no acknowledgement, and waits a second for each batch to fill.
	writer := &kafka.Writer{
		Addr: kafka.TCP(address), Topic: output, RequiredAcks: kafka.RequireAll, BatchSize: 1,
		Balancer: &kafka.Hash{},
	}
	defer writer.Close()
	for running.Err() == nil {
		record, err := reader.FetchMessage(running)
		if err != nil {
			log.Print(err)
			continue
		}
		for {
			err = writer.WriteMessages(context.Background(), kafka.Message{Key: record.Key, Value: record.Value})
			if err == nil {
				break
			}
			log.Print(err)
			time.Sleep(time.Second)
		}
		if err := reader.CommitMessages(context.Background(), record); err != nil {
			log.Print(err)
		}
	}
}
