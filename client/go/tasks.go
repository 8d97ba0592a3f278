package millpond

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"millpond.invalid/millpond/internal/pb"
)

// The formats in this file are in docs/reference/formats.md, under "Tasks".
const (
	argumentBytesMax = 900_000
	declaredFor      = 5 * time.Second // how long the list of tasks is used without asking again
)

var (
	notInLane     = regexp.MustCompile(`[^A-Za-z0-9_-]`)
	templateField = regexp.MustCompile(`\{\{|\}\}|\{([^{}]+)\}`)
)

// Tasks enqueues jobs for the workers of a Python app. All goroutines may share it.
type Tasks struct {
	producer *Producer
	prefix   string

	mu       sync.Mutex
	declared []taskInfo
	readAt   time.Time
}

type taskInfo struct {
	Name, Queue string
	Aliases     []string
	Parameters  []struct {
		Name       string
		IsRequired bool `json:"is_required"`
		Default    json.RawMessage
	}
	Priority     Priority
	Keep         float64
	Rate         *float64
	Unique, Fair *string
	Schemas      []json.RawMessage
}

type jobCall struct {
	ID         string          `json:"id"`
	Task       string          `json:"task"`
	Lane       string          `json:"lane"`
	Arguments  json.RawMessage `json:"arguments"`
	EnqueuedMs int64           `json:"enqueued_ms"`
	KeepMs     int64           `json:"keep_ms"`
	Token      string          `json:"token,omitempty"`
	DueMs      int64           `json:"due_ms,omitempty"`
	ExpiresMs  int64           `json:"expires_ms,omitempty"`
	Priority   Priority        `json:"priority,omitempty"`
	IsStrict   bool            `json:"is_strict,omitempty"`
	Fair       string          `json:"fair,omitempty"`

	// Only Python sets these.
	Kind   string                   `json:"kind,omitempty"`
	Member *struct{ Collects bool } `json:"member,omitempty"`
}

// Tasks returns the tasks of the app with this name. Their jobs go through the producer.
func (p *Producer) Tasks(app string) *Tasks { return &Tasks{producer: p, prefix: "tasks." + app + "."} }

// Enqueue stores a job, and returns once it is durable. The task is a full name, an alias, or the part after
// the last dot, and a worker must have declared it. The arguments are nil, or a map or struct whose JSON has
// the names of the parameters. A type that no running release of the task takes gives [ErrInvalidArguments].
// A nil slice or map arrives as an empty one where the task takes no None. [After] and [AtPriority] apply.
func (t *Tasks) Enqueue(
	ctx context.Context,
	task string,
	arguments any,
	options ...SendOption,
) (*Job, error) {
	ctx, cancel := t.producer.client.limited(ctx)
	defer cancel()
	s := sendingOf(options)
	call, err := t.callOf(ctx, task, arguments, s)
	if err != nil {
		return nil, err
	}
	s.scheduleID, s.priority = call.ID, call.Priority
	record := Record{
		Topic: t.queueOf(call.Lane),
		Key:   []byte(call.ID),
		Value: must(encodeJSON(call)),
	}
	if call.Fair != "" {
		record.Headers = []Header{{"millpond-fair", []byte(call.Fair)}}
	}
	if err := t.ensureQueue(ctx, record.Topic); err != nil {
		return nil, asError(err).withOutcome(false)
	}
	delivery, err := t.producer.put(ctx, &record, s, false)
	if err == nil {
		_, err = delivery.Wait(ctx)
	}
	if err != nil {
		return nil, err
	}
	return &Job{ID: call.ID, tasks: t, sent: &call}, nil
}

// callOf makes the message of a job. It refuses only after reading the list of tasks again, since a release
// that has just started may take the job.
func (t *Tasks) callOf(ctx context.Context, name string, arguments any, s sending) (jobCall, error) {
	t.mu.Lock()
	declared, isFresh := t.declared, time.Since(t.readAt) < declaredFor
	t.mu.Unlock()
	if info, found := named(declared, name); found && isFresh {
		if call, err := info.call(arguments, s); err == nil {
			return call, nil
		}
	}
	info, err := t.find(ctx, name)
	if err != nil {
		return jobCall{}, err
	}
	return info.call(arguments, s)
}

// find reads the list of tasks, and returns one of them.
func (t *Tasks) find(ctx context.Context, name string) (taskInfo, error) {
	value, _, err := t.producer.client.readKey(ctx, t.prefix+"state", "tasks", nil)
	if err != nil && !errors.Is(err, ErrUnknownTopic) {
		return taskInfo{}, asError(err).withOutcome(false)
	}
	var declared []taskInfo
	if len(value) > 0 {
		if err := json.Unmarshal(value, &declared); err != nil {
			return taskInfo{}, errorf(ErrUnsupportedFormat, "the list of tasks cannot be read").because(err)
		}
	}
	t.mu.Lock()
	t.declared, t.readAt = declared, time.Now()
	t.mu.Unlock()
	info, found := named(declared, name)
	if !found {
		return info, errorf(
			ErrUnknownTask,
			"no worker has declared exactly one task %q in %sstate",
			name,
			t.prefix,
		)
	}
	return info, nil
}

func named(tasks []taskInfo, name string) (found taskInfo, ok bool) {
	count := 0
	for _, task := range tasks {
		if task.Name == name || slices.Contains(task.Aliases, name) {
			return task, true
		}
		if task.Name[strings.LastIndex(task.Name, ".")+1:] == name {
			found, count = task, count+1
		}
	}
	return found, count == 1
}

// encodeJSON spells values as the SDK does, which matters for digests.
func encodeJSON(value any) ([]byte, error) {
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSpace(out.Bytes()), err
}

func (t taskInfo) call(arguments any, s sending) (jobCall, error) {
	if t.Unique != nil {
		return jobCall{}, errorf(
			ErrInvalidRequest,
			"task %s is unique: enqueue it from Python or over HTTP",
			t.Name,
		)
	}
	encoded, values, err := t.check(arguments)
	if err != nil {
		return jobCall{}, errorf(ErrInvalidArguments, "the arguments do not fit task %s", t.Name).because(err)
	}
	now, random := time.Now(), make([]byte, 8)
	must(rand.Read(random))
	call := jobCall{
		ID: fmt.Sprintf("%016x%x", now.UnixNano(), random), Task: t.Name, Lane: t.Queue, Arguments: encoded,
		EnqueuedMs: now.UnixMilli(), KeepMs: int64(t.Keep * 1000), Priority: cmp.Or(s.priority, t.Priority),
		IsStrict: string(encoded) != "{}",
	}
	if t.Rate != nil {
		call.Lane += ".task-" + notInLane.ReplaceAllString(t.Name, "-")
	}
	if s.delay > 0 {
		call.DueMs = now.Add(s.delay).UnixMilli()
	}
	if t.Fair != nil {
		call.Fair, err = fairKey(*t.Fair, values)
	}
	return call, err
}

// check returns the JSON of the arguments, and the values of all parameters.
func (t taskInfo) check(arguments any) ([]byte, map[string]json.RawMessage, error) {
	encoded, err := encodeJSON(arguments)
	if err != nil {
		return nil, nil, err
	}
	if string(encoded) == "null" {
		encoded = []byte("{}")
	}
	if len(encoded) <= argumentBytesMax {
		if encoded, err = fitToSchemas(encoded, t.Schemas); err != nil {
			return nil, nil, err
		}
	}
	if len(encoded) > argumentBytesMax {
		return nil, nil, fmt.Errorf(
			"they are %d bytes of JSON; %d are allowed",
			len(encoded),
			argumentBytesMax,
		)
	}
	var given map[string]json.RawMessage
	if json.Unmarshal(encoded, &given) != nil {
		return nil, nil, errors.New("they must be a map or a struct, by the names of the parameters")
	}
	values := map[string]json.RawMessage{}
	for _, parameter := range t.Parameters {
		value, isGiven := given[parameter.Name]
		if !isGiven && parameter.IsRequired {
			return nil, nil, fmt.Errorf("%q is missing", parameter.Name)
		} else if !isGiven {
			value = parameter.Default
		}
		values[parameter.Name] = value
		delete(given, parameter.Name)
	}
	for name := range given {
		return nil, nil, fmt.Errorf("there is no parameter %q", name)
	}
	return encoded, values, nil
}

// fairKey returns the digest of the values that a template such as "{order.customer}" names.
func fairKey(template string, values map[string]json.RawMessage) (string, error) {
	var all any
	decoder := json.NewDecoder(bytes.NewReader(must(encodeJSON(values))))
	decoder.UseNumber()
	must(0, decoder.Decode(&all))
	parts := []any{"millpond-fair"}
	if template == "*" {
		parts = append(parts, all)
	}
	for _, field := range templateField.FindAllStringSubmatch(template, -1) {
		if field[1] == "" {
			continue // an escaped brace
		}
		value := all
		for name := range strings.SplitSeq(field[1], ".") {
			object, _ := value.(map[string]any)
			var has bool
			if value, has = object[name]; !has {
				return "", errorf(
					ErrInvalidArguments,
					"the arguments lack %q, by which jobs take turns",
					field[1],
				)
			}
		}
		parts = append(parts, value)
	}
	return hex.EncodeToString(digest(16, must(encodeJSON(parts)))[:8]), nil
}

// queueOf returns the name of a lane's topic, which is also that of its group.
func (t *Tasks) queueOf(lane string) string { return t.prefix + "queue-" + lane }

// ensureQueue creates a lane's topic with its queue, so that retention waits for the jobs (rule Q12).
func (t *Tasks) ensureQueue(ctx context.Context, topic string) error {
	c := t.producer.client
	if _, err := c.topic(ctx, topic); !errors.Is(err, ErrUnknownTopic) {
		return err
	}
	if err := c.CreateTopic(ctx, Topic{Name: topic}); err != nil && !errors.Is(err, ErrTopicExists) {
		return err
	}
	err := c.admin(ctx, "creating a queue", topic, func(ctx context.Context, a pb.AdminServiceClient) error {
		_, err := a.AlterQueue(ctx, &pb.AlterQueueRequest{Topic: topic, Group: topic, MayCreate: true})
		if errors.Is(err, ErrUnknownTopic) {
			return errorf(ErrNotLeader, "the broker is behind").because(err)
		}
		return err
	})
	if errors.Is(err, ErrForbidden) {
		return nil // its first worker creates it
	}
	return err
}
