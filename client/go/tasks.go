package millpond

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"millpond.invalid/millpond/internal/pb"
)

// The formats in this file are in docs/internals/formats.md, under "Tasks".
const (
	argumentBytesMax = 900_000
	sizeAdvice       = "the app's own processes can send more with App(value_bytes_max=…)"
	idCharactersMax  = 200
	aheadMax         = 10 * 366 * 24 * time.Hour // how far ahead a job may be due
	declaredFor      = 5 * time.Second           // how long the list of tasks is used without asking again
)

var notInLane = regexp.MustCompile(`[^A-Za-z0-9_-]`)

// Tasks enqueues and finds the jobs of a Python app. All goroutines may share it.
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
	Order        *string
	OnFailed     string `json:"on_failed"`
	Schemas      []declaredSchema
}

type jobCall struct {
	ID          string          `json:"id"`
	Task        string          `json:"task"`
	Lane        string          `json:"lane"`
	Arguments   json.RawMessage `json:"arguments"`
	EnqueuedMs  int64           `json:"enqueued_ms"`
	KeepMs      int64           `json:"keep_ms"`
	Token       string          `json:"token,omitempty"`
	DueMs       int64           `json:"due_ms,omitempty"`
	ExpiresMs   int64           `json:"expires_ms,omitempty"`
	Priority    Priority        `json:"priority,omitempty"`
	Key         string          `json:"key,omitempty"`         // what the job is unique or debounced by
	FormerKeys  []string        `json:"former_keys,omitempty"` // the same under each alias of the task
	IsUnique    bool            `json:"is_unique,omitempty"`
	IsDebounced bool            `json:"is_debounced,omitempty"`
	IsStrict    bool            `json:"is_strict,omitempty"`
	Fair        string          `json:"fair,omitempty"`
	Order       string          `json:"order,omitempty"`
	PauseLabel  *string         `json:"pause_label,omitempty"` // the order value that a failure pauses
	Aliases     []string        `json:"aliases"`               // of the task that started the job; nil if unknown

	// Only Python sets these.
	Kind   string                   `json:"kind,omitempty"`
	Member *struct{ Collects bool } `json:"member,omitempty"`
	Pause  *struct{ Name string }   `json:"pause,omitempty"` // the step in which the job waits
}

// Tasks returns the tasks of the app with this name. Their jobs go through the producer.
func (p *Producer) Tasks(app string) *Tasks { return &Tasks{producer: p, prefix: "tasks." + app + "."} }

// JobID chooses the id of a job: 1 to 200 printable characters. While a job with this id is kept, Enqueue
// returns that one and makes no other. So the call can be repeated after [ErrOutcomeUnknown].
// If that job has another task or other arguments, or was cancelled, the error is [ErrInvalidRequest].
func JobID(id string) SendOption { return func(s *sending) { s.jobID = &id } }

// KeepExisting accepts the task's job with the [JobID] even if it has other arguments or was cancelled.
func KeepExisting() SendOption { return func(s *sending) { s.keepsJob = true } }

// Debounce delays a job, and lets a later call replace its arguments and its time while it waits. Calls
// belong together by their [JobID], by the task's `unique=`, or without both by all their arguments.
//
// With a JobID, a job that has ended runs again.
func Debounce(delay time.Duration) SendOption { return func(s *sending) { s.debounce = &delay } }

// Job returns the job with this id, whichever program has enqueued it. It asks nothing: if there is no such
// job, its methods give [ErrUnknownJob].
func (t *Tasks) Job(id string) *Job { return &Job{ID: id, tasks: t} }

// Enqueue stores a job, and returns once it is durable. The task is a full name, an alias, or the part after
// the last dot, and a worker must have declared it. The arguments are nil, or a map or struct whose JSON has
// the names of the parameters. A type that no running release of the task takes gives [ErrInvalidArguments].
// A nil slice or map arrives as an empty one where the task takes no None.
//
// [After], [AtPriority], [JobID] and [Debounce] apply. With the last two, and for a task with `unique=`, an
// earlier job may stand for the call: see [Job.IsNew].
//
// The unique key is a digest of the JSON of the arguments that `unique=` names, with the defaults of omitted
// parameters. The order of fields does not matter. For Go and Python to get the same key, give every field of
// a model, spell dates and other texts as Python does, and list a set in the order of its items' JSON.
//
// A whole float counts as Python's 2.0 where the task has `float`, and as 2 where it has `int`, a union with
// `int`, `Any` or no annotation. In a Pydantic model, in a union of `float` and `str`, or without a declared
// schema, it gives [ErrInvalidArguments]: pass an integer or json.Number("2.0").
func (t *Tasks) Enqueue(
	ctx context.Context,
	task string,
	arguments any,
	options ...SendOption,
) (*Job, error) {
	ctx, cancel := t.producer.client.limited(ctx)
	defer cancel()
	s := sendingOf(options)
	if err := s.checkForJob(); err != nil {
		return nil, err
	}
	call, err := t.callOf(ctx, task, arguments, s)
	if err != nil {
		return nil, err
	}
	if s.jobID != nil || call.Key != "" || call.Order != "" {
		return t.enqueueOwned(ctx, call, s)
	}
	return t.enqueuePlain(ctx, call, s)
}

func (s sending) checkForJob() error {
	switch {
	case s.jobID != nil && !isID(*s.jobID):
		return notAnID("a job's id", *s.jobID)
	case s.keepsJob && (s.jobID == nil || s.debounce != nil):
		return errorf(ErrInvalidRequest, "KeepExisting needs JobID, and cannot be combined with Debounce")
	case s.priority != "" && s.priority.isUnknown():
		return s.priority.refusal()
	case s.debounce != nil && s.delay > 0:
		return errorf(ErrInvalidRequest, "a job takes only one of After and Debounce")
	case s.debounce != nil && *s.debounce <= 0:
		return errorf(ErrInvalidRequest, "Debounce must be greater than 0, not %v", *s.debounce)
	case s.jobDelay() > aheadMax:
		return errorf(ErrInvalidRequest, "a job cannot be due more than ten years ahead")
	}
	return nil
}

func (s sending) jobDelay() time.Duration {
	if s.debounce != nil {
		return *s.debounce
	}
	return s.delay
}

// isID says whether a job, or a signal, can have this name.
func isID(text string) bool {
	hasUnprintable := strings.ContainsFunc(text, func(r rune) bool { return !unicode.IsPrint(r) })
	length := utf8.RuneCountInString(text)
	return 0 < length && length <= idCharactersMax && utf8.ValidString(text) && !hasUnprintable
}

func notAnID(what, text string) error {
	return errorf(ErrInvalidRequest, "%s is 1 to %d printable characters, not %.300q",
		what, idCharactersMax, text)
}

// newID returns 32 hexadecimal digits, which begin with the time so that ids sort by it.
func newID() string {
	random := make([]byte, 8)
	must(rand.Read(random))
	return fmt.Sprintf("%016x%x", time.Now().UnixNano(), random)
}

// enqueuePlain sends a job that is only a message until it ends.
func (t *Tasks) enqueuePlain(ctx context.Context, call jobCall, s sending) (*Job, error) {
	s.scheduleID, s.priority = call.ID, call.Priority
	s.isJob = true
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
	return &Job{ID: call.ID, IsNew: true, tasks: t, sent: &call}, nil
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

// encodeJSON is json.Marshal without the escapes for HTML.
func encodeJSON(value any) ([]byte, error) {
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSpace(out.Bytes()), err
}

func (t taskInfo) call(arguments any, s sending) (jobCall, error) {
	encoded, err := t.check(arguments)
	if err != nil {
		return jobCall{}, errorf(ErrInvalidArguments, "the arguments do not fit task %s", t.Name).because(err)
	}
	now := time.Now()
	call := jobCall{
		ID: newID(), Task: t.Name, Lane: t.Queue, Arguments: encoded,
		EnqueuedMs: now.UnixMilli(), KeepMs: int64(math.Round(t.Keep * 1000)),
		Priority: cmp.Or(s.priority, t.Priority), IsStrict: string(encoded) != "{}",
		IsUnique: t.Unique != nil, IsDebounced: s.debounce != nil,
		Aliases: append([]string{}, t.Aliases...),
	}
	if s.jobID != nil {
		call.ID = *s.jobID
	}
	if t.Rate != nil {
		call.Lane += ".task-" + notInLane.ReplaceAllString(t.Name, "-")
	}
	if delay := s.jobDelay(); delay > 0 {
		call.DueMs = now.Add(delay).UnixMilli()
	}
	if t.Fair != nil {
		if call.Fair, err = fairKey(*t.Fair, t.withDefaults(decodeObject(encoded))); err != nil {
			return jobCall{}, err
		}
	}
	if t.Order != nil {
		if call.Order, err = orderKey(*t.Order, t.withDefaults(decodeObject(encoded))); err != nil {
			return jobCall{}, errorf(ErrInvalidArguments, "task %s gets no order value", t.Name).because(err)
		}
		if t.OnFailed == "pause" {
			call.PauseLabel = must(pauseLabel(*t.Order, t.withDefaults(decodeObject(encoded))))
		}
	}
	switch {
	case call.IsUnique:
		call.Key, call.FormerKeys, err = t.uniqueKeys(*t.Unique, arguments, encoded)
	case call.IsDebounced && s.jobID == nil:
		call.Key, call.FormerKeys, err = t.uniqueKeys(allArguments, arguments, encoded)
	}
	return call, err
}

// check returns the JSON of the arguments, which is an object.
func (t taskInfo) check(arguments any) ([]byte, error) {
	encoded, err := encodeJSON(arguments)
	if err != nil {
		return nil, err
	}
	if string(encoded) == "null" {
		encoded = []byte("{}")
	}
	if len(encoded) <= argumentBytesMax {
		if encoded, err = fitToSchemas(encoded, t.Schemas); err != nil {
			return nil, err
		}
	}
	if len(encoded) > argumentBytesMax {
		return nil, fmt.Errorf("they are %d bytes of JSON; %d are allowed; %s", len(encoded), argumentBytesMax, sizeAdvice)
	}
	var given map[string]json.RawMessage
	if json.Unmarshal(encoded, &given) != nil {
		return nil, errors.New("they must be a map or a struct, by the names of the parameters")
	}
	for _, parameter := range t.Parameters {
		if _, isGiven := given[parameter.Name]; !isGiven && parameter.IsRequired {
			return nil, fmt.Errorf("%q is missing", parameter.Name)
		}
		delete(given, parameter.Name)
	}
	for name := range given {
		return nil, fmt.Errorf("there is no parameter %q", name)
	}
	return encoded, nil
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
