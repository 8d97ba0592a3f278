package millpond

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// `make go` starts brokers, names them in MILLPOND_BOOTSTRAP, and sets this to a Python with the SDK.
var pythonPath = os.Getenv("MILLPOND_TEST_PYTHON")

func TestMain(m *testing.M) {
	if flag.Parse(); pythonPath == "" {
		must(0, flag.Set("test.skip", "^Example")) // they would write to whatever runs at the default address
	}
	goleak.VerifyTestMain(m)
}

// scene is a test's client and topic.
type scene struct {
	*testing.T
	*Client
	ctx      context.Context
	name     string
	producer *Producer
}

func newScene(t *testing.T, topic Topic) *scene {
	if pythonPath == "" {
		t.Skip("needs brokers: run `make go`")
	}
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute) // it only ends a test that hangs
	client := must(Connect(ctx, "", WithLogger(slog.New(slog.NewTextHandler(t.Output(), nil)))))
	s := &scene{t, client, ctx, "t" + rand.Text(), must(client.NewProducer())}
	t.Cleanup(func() {
		defer cancel()
		s.ok(client.Close())
	})
	topic.Name = s.name
	s.ok(client.CreateTopic(ctx, topic))
	return s
}

func (s *scene) ok(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *scene) is(err, target error) {
	s.Helper()
	if !errors.Is(err, target) {
		s.Fatalf("got %v, want %v", err, target)
	}
}

func errOf[T any](_ T, err error) error { return err }

func (s *scene) record(value string) Record { return Record{Topic: s.name, Value: []byte(value)} }

func (s *scene) send(values ...string) {
	s.Helper()
	for _, value := range values {
		s.ok(errOf(s.producer.Enqueue(s.ctx, s.record(value))))
	}
	s.ok(s.producer.Flush(s.ctx))
}

func (s *scene) consumer(options ...ConsumerOption) *Consumer {
	return must(s.NewConsumer(s.ctx, []string{s.name}, options...))
}

func (s *scene) read(consumer *Consumer, count int) (values []string) {
	s.Helper()
	for range count {
		record, err := consumer.Next(s.ctx)
		s.ok(err)
		values = append(values, string(record.Value))
	}
	return values
}

// python runs lines with a synchronous `client` of the SDK, and the scene's `topic`.
func (s *scene) python(lines ...string) string {
	s.Helper()
	program := "import sys, millpond.sync\ntopic = sys.argv[1]\nwith millpond.sync.connect() as client:\n " +
		strings.Join(lines, "\n ")
	out, err := exec.CommandContext(s.ctx, pythonPath, "-c", program, s.name).CombinedOutput()
	if err != nil {
		s.Fatalf("%v: %s", err, out)
	}
	return strings.TrimSpace(string(out))
}

// work runs a worker until stop is called, which returns its error.
func (s *scene) work(handler Handler, options ...WorkerOption) (stop func() error) {
	ctx, cancel := context.WithCancel(s.ctx)
	ended := make(chan error, 1)
	go func() { ended <- s.Work(ctx, s.name, s.name, handler, options...) }()
	return func() error {
		cancel()
		return <-ended
	}
}

func next[T any](s *scene, from <-chan T) (value T) {
	s.Helper()
	select {
	case value = <-from:
	case <-s.ctx.Done():
		s.Fatal("nothing came")
	}
	return value
}
