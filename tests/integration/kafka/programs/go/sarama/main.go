// Copies a topic in a consumer group with sarama: sarama ADDRESS GROUP INPUT OUTPUT GUARANTEE
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/IBM/sarama"
)

type copier struct {
	group, output string
	producer      sarama.SyncProducer
	fail          context.CancelCauseFunc
	turn          sync.Mutex // a producer has one transaction at a time
}

func (*copier) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*copier) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (c *copier) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		if err := c.copy(session, record); err != nil {
			c.fail(err)
			return err
		}
	}
	return nil
}

func (c *copier) copy(session sarama.ConsumerGroupSession, record *sarama.ConsumerMessage) error {
	c.turn.Lock()
	defer c.turn.Unlock()
	if session.Context().Err() != nil {
		return nil
	}
	copied := &sarama.ProducerMessage{
		Topic: c.output, Key: sarama.ByteEncoder(record.Key), Value: sarama.ByteEncoder(record.Value),
	}
	if !c.producer.IsTransactional() {
		_, _, err := c.producer.SendMessage(copied)
		if err == nil {
			session.MarkMessage(record, "")
		}
		return err
	}
	if err := c.producer.BeginTxn(); err != nil {
		return err
	}
	if _, _, err := c.producer.SendMessage(copied); err != nil {
		return err
	}
	if err := c.producer.AddMessageToTxn(record, c.group, nil); err != nil {
		return err
	}
	return c.producer.CommitTxn()
}

// work copies until the first error. The next producer aborts the transaction that this one leaves open.
func work(running context.Context) error {
	addresses, group, input, output := os.Args[1:2], os.Args[2], os.Args[3], os.Args[4]
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Producer.Return.Successes = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	if os.Args[5] == "exactly-once" {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
		config.Consumer.Offsets.AutoCommit.Enable = false
		config.Net.MaxOpenRequests = 1
		config.Producer.Idempotent = true
		config.Producer.Transaction.ID = group
	}
	producer, err := sarama.NewSyncProducer(addresses, config)
	if err != nil {
		return err
	}
	defer producer.Close()
	consumer, err := sarama.NewConsumerGroup(addresses, group, config)
	if err != nil {
		return err
	}
	defer consumer.Close()
	working, fail := context.WithCancelCause(running)
	defer fail(nil)
	handler := &copier{group: group, output: output, producer: producer, fail: fail}
	for working.Err() == nil {
		if err := consumer.Consume(working, []string{input}, handler); err != nil {
			return err
		}
	}
	return context.Cause(working)
}

func main() {
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for {
		log.Print(work(running))
		if running.Err() != nil {
			return
		}
		time.Sleep(time.Second)
	}
}
