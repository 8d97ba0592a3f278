package millpond

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os/exec"
	"syscall"
	"testing"
	"time"
)

// runApp runs the worker of an app in testdata until the test ends, and waits until it has declared a task.
func (s *scene) runApp(name, task string) *Tasks {
	app := exec.CommandContext(s.ctx, pythonPath, "-m", "millpond", "tasks", "run", name+":app")
	app.Dir, app.Stderr = "testdata", s.Output()
	s.ok(app.Start())
	s.Cleanup(func() {
		_ = app.Process.Signal(syscall.SIGTERM) // it may have ended, which its output shows
		_ = app.Wait()
	})
	tasks := s.producer.Tasks(name)
	s.until(func() bool { return !errors.Is(errOf(tasks.find(s.ctx, task)), ErrUnknownTask) })
	return tasks
}

func (s *scene) until(holds func() bool) {
	s.Helper()
	for ticks := time.Tick(5 * tick); !holds(); {
		next(s, ticks)
	}
}

// office runs lines with the `office` module of testdata.
func (s *scene) office(lines ...string) string {
	s.Helper()
	return s.python(append([]string{"sys.path.append('testdata')", "import office"}, lines...)...)
}

func (s *scene) stateOf(job *Job) JobState {
	s.Helper()
	info, err := job.Info(s.ctx)
	s.ok(err)
	return info.State
}

func TestJobsWithOwners(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.runApp("office", "approve")
	for name, test := range map[string]func(*scene, *Tasks){
		"a job that waits has no message, and goes on under a token":  testWaiting,
		"an id or a unique key finds the job, in Go and in Python":    testFinding,
		"the last debounced call runs":                                testDebounce,
		"a job is cancelled, retried and signalled by its id":         testChanging,
		"messages come in order and once, through new runs":           testMessages,
		"a cancelled job undoes its steps, unless that is forced":     testGracefulCancel,
		"an output is read live and late, with the cursors of Python": testOutput,
		"an output ends with its job, and refuses other cursors":      testOutputEnds,
		"what cannot be done is refused":                              testRefusals,
	} {
		t.Run(name, func(t *testing.T) {
			s := newScene(t, Topic{Partitions: 1})
			test(s, s.producer.Tasks("office"))
		})
	}
}

func testWaiting(s *scene, tasks *Tasks) {
	job := must(tasks.Enqueue(s.ctx, "approve", nil))
	s.until(func() bool { return s.stateOf(job) == JobScheduled })
	equal(s.T, must(job.look(s.ctx)).status.Phase, phaseHeld)
	inPython := s.office(
		"job = office.app.job('"+job.ID+"')",
		"print(job.info().state)",
		"job.signal('approved', 'ann')",
	)
	equal(s.T, inPython, "scheduled")
	var approver string
	s.ok(job.Result(s.ctx, &approver))
	equal(s.T, approver, "ann")
	info := must(job.Info(s.ctx))
	equal(s.T, []any{info.State, info.Task, string(info.Result)}, []any{JobDone, "office.approve", `"ann"`})

	failed := must(tasks.Enqueue(s.ctx, "fail", nil))
	s.is(failed.Result(s.ctx, nil), ErrJobFailed)
	info = must(failed.Info(s.ctx))
	equal(s.T, []any{info.State, info.Attempts, info.Errors[0].Type}, []any{JobFailed, 1, "ValueError"})
}

func testFinding(s *scene, tasks *Tasks) {
	first := must(tasks.Enqueue(s.ctx, "echo", map[string]any{"value": 1}, JobID("é 1"), AtPriority(Low)))
	again := must(tasks.Enqueue(s.ctx, "echo", map[string]any{"value": 2}, JobID("é 1"), KeepExisting()))
	var value int
	s.ok(again.Result(s.ctx, &value))
	equal(s.T, []any{first.IsNew, again.IsNew, again.ID, value}, []any{true, false, "é 1", 1})

	plain := must(tasks.Enqueue(s.ctx, "echo", map[string]any{"value": 1}, After(time.Hour)))
	same, other := map[string]any{"value": 1}, map[string]any{"value": 2}
	for _, id := range []string{first.ID, plain.ID} {
		equal(s.T, must(tasks.Enqueue(s.ctx, "echo", same, JobID(id))).IsNew, false)
		equal(s.T, must(tasks.Enqueue(s.ctx, "echo", other, JobID(id), KeepExisting())).IsNew, false)
		s.is(errOf(tasks.Enqueue(s.ctx, "echo", other, JobID(id))), ErrInvalidRequest)
		s.is(errOf(tasks.Enqueue(s.ctx, "approve", nil, JobID(id), KeepExisting())), ErrInvalidRequest)
	}
	equal(s.T, must(plain.Cancel(s.ctx)), JobCancelled)
	s.is(errOf(tasks.Enqueue(s.ctx, "echo", same, JobID(plain.ID))), ErrInvalidRequest)
	equal(s.T, must(tasks.Enqueue(s.ctx, "echo", same, JobID(plain.ID), KeepExisting())).IsNew, false)

	type line struct {
		Price float64 `json:"price"`
		Count int     `json:"count"`
	}
	arguments := map[string]any{
		"number": float64(7), // as json.Unmarshal gives it
		"lines":  []line{{2, 3}, {0.00001, 0}, {1e16, 0}, {1.5e-7, 0}, {-1e21, 0}},
		"notes":  map[string]any{"z": "<\u2028\x1f\x7f\b\n\"\\é", "\U00010000": nil, "\uffff": true},
	}
	unique := must(tasks.Enqueue(s.ctx, "bill", arguments, After(time.Hour)))
	inPython := s.office(
		"prices = [(2.0, 3), (1e-5, 0), (1e16, 0), (1.5e-7, 0), (-1e21, 0)]",
		`notes = {'\uffff': True, 'z': '<\u2028\x1f\x7f\b\n"\\\xe9', '\U00010000': None}`,
		"print(office.bill.enqueue(7, [office.Line(*it) for it in prices], notes).id)",
	)
	equal(s.T, []any{unique.IsNew, inPython}, []any{true, unique.ID})
	equal(s.T, must(tasks.Enqueue(s.ctx, "bill", arguments)).ID, unique.ID)
	arguments["number"] = 8
	equal(s.T, must(tasks.Enqueue(s.ctx, "bill", arguments)).IsNew, true)
}

func testDebounce(s *scene, tasks *Tasks) {
	save := func(text string, delay time.Duration) *Job {
		return must(tasks.Enqueue(s.ctx, "save", map[string]any{"page": 1, "text": text}, Debounce(delay)))
	}
	first, second := save("a", time.Hour), save("b", time.Millisecond)
	equal(s.T, []any{second.ID, second.IsNew}, []any{first.ID, false})
	s.until(func() bool {
		status, _, err := s.readKey(s.ctx, "tasks.office.state", "job:"+first.ID, nil)
		s.ok(err)
		return bytes.Contains(status, []byte(`"pause":`))
	})
	third := save("c", time.Millisecond) // the job has begun, so this call waits for its end
	s.ok(errOf(first.Signal(s.ctx, "go", nil)))
	var texts [2]string
	s.ok(first.Result(s.ctx, &texts[0]))
	s.ok(third.Result(s.ctx, &texts[1]))
	equal(s.T, texts, [2]string{"b", "c"})

	echo := func(value int) string {
		return must(tasks.Enqueue(s.ctx, "echo", map[string]int{"value": value}, Debounce(time.Hour))).ID
	}
	id := echo(1)
	equal(s.T, []bool{echo(1) == id, echo(2) == id}, []bool{true, false})
}

func testChanging(s *scene, tasks *Tasks) {
	for _, options := range [][]SendOption{{AtPriority(High)}, {JobID("changed")}} {
		job := tasks.Job(must(tasks.Enqueue(s.ctx, "approve", nil, append(options, After(time.Hour))...)).ID)
		equal(s.T, s.stateOf(job), JobScheduled)
		equal(s.T, must(job.Cancel(s.ctx)), JobCancelled)
		equal(s.T, must(s.findScheduled(s.ctx, tasks.queueOf("default"), job.ID)).place, nowhere)
		equal(s.T, asError(job.Result(s.ctx, nil)).Facts["state"], "cancelled")
		s.is(errOf(job.Signal(s.ctx, "approved", "late")), ErrInvalidRequest)

		equal(s.T, must(job.Retry(s.ctx)) != JobCancelled, true)
		equal(s.T, must(job.Signal(s.ctx, "approved", "ann")), true)
		var approver string
		s.ok(job.Result(s.ctx, &approver))
		equal(s.T, must(job.Signal(s.ctx, "approved", "bob")), false)
		equal(s.T, []any{approver, must(job.Cancel(s.ctx))}, []any{"ann", JobDone})
		s.is(errOf(job.Retry(s.ctx)), ErrInvalidRequest)
	}

	failed := must(tasks.Enqueue(s.ctx, "fail", nil))
	s.is(failed.Result(s.ctx, nil), ErrJobFailed)
	s.ok(errOf(failed.Retry(s.ctx)))
	s.is(failed.Result(s.ctx, nil), ErrJobFailed)
	equal(s.T, must(failed.Info(s.ctx)).Attempts, 2)
}

func (s *scene) untilWaitingIn(job *Job, step string) {
	s.Helper()
	s.until(func() bool { return must(job.Info(s.ctx)).Step == step })
}

func testMessages(s *scene, tasks *Tasks) {
	arguments := map[string]any{"turns": 4, "heard": nil}
	job := must(tasks.Enqueue(s.ctx, "chat", arguments))
	equal(s.T, must(job.SendMessage(s.ctx, "chat", "a", IdempotencyKey("k"))), true)
	s.until(func() bool {
		info := must(job.Info(s.ctx))
		return info.IsWaiting && bytes.Contains(info.Arguments, []byte(`["a"]`))
	})
	equal(s.T, must(job.SendMessage(s.ctx, "chat", "a", IdempotencyKey("k"))), false)
	s.is(errOf(job.SendMessage(s.ctx, "chat", "b", IdempotencyKey("k"))), ErrInvalidRequest)
	inPython := s.office("print(office.app.job('" + job.ID + "').send_message('chat', 'a', idempotency_key='k'))")
	equal(s.T, inPython, "False")

	// This is what a lost answer leads to.
	order := command{Command: "message", Job: job.ID, Channel: "chat", Value: []byte(`"b"`), Request: newID()}
	for range 2 {
		equal(s.T, must(job.askAbout(s.ctx, order)).IsNew, true)
	}
	for range 2 {
		equal(s.T, must(tasks.Job(job.ID).SendMessage(s.ctx, "chat", "c")), true)
	}
	var heard []string
	s.ok(job.Result(s.ctx, &heard))
	equal(s.T, heard, []string{"a", "b", "c", "c"})
	s.is(errOf(job.SendMessage(s.ctx, "chat", "late")), ErrInvalidRequest)

	delayed := must(tasks.Enqueue(s.ctx, "chat", arguments, After(time.Hour)))
	s.is(errOf(delayed.SendMessage(s.ctx, "", nil)), ErrInvalidRequest)
	s.is(errOf(delayed.SendMessage(s.ctx, "chat", nil, IdempotencyKey(""))), ErrInvalidRequest)
	s.is(errOf(delayed.SendMessage(s.ctx, "chat", func() {})), ErrInvalidRequest)
	s.is(errOf(delayed.SendMessage(s.ctx, "chat", make([]byte, argumentBytesMax))), ErrRecordTooLarge)
	equal(s.T, must(tasks.Job(delayed.ID).SendMessage(s.ctx, "chat", nil)), true)
	info := must(delayed.Info(s.ctx))
	equal(s.T, []any{info.State, info.IsWaiting}, []any{JobScheduled, false})
}

func testGracefulCancel(s *scene, tasks *Tasks) {
	for _, isForced := range []bool{false, true} {
		job := must(tasks.Enqueue(s.ctx, "chat", map[string]any{"turns": 1, "heard": nil}))
		s.untilWaitingIn(job, "turn")
		equal(s.T, must(job.Cancel(s.ctx)) != JobCancelled, true)
		s.untilWaitingIn(job, "undone")
		equal(s.T, must(job.Cancel(s.ctx)), JobScheduled)
		if isForced {
			equal(s.T, must(job.ForceCancel(s.ctx)), JobCancelled)
		} else {
			s.ok(errOf(job.Signal(s.ctx, "undone", nil)))
		}
		equal(s.T, asError(job.Result(s.ctx, nil)).Facts["state"], "cancelled")
	}
}

func TestJobsThatNoWorkerTakes(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	tasks, queue := s.producer.Tasks(s.name), "tasks."+s.name+".queue-idle"
	config := map[string]string{"cleanup_policy": "compact", "key_index": "true"}
	s.ok(s.CreateTopic(s.ctx, Topic{Name: tasks.prefix + "state", Partitions: 2, Config: config}))
	tasks.declared = []taskInfo{{Name: "idle", Queue: "idle", Keep: 60}}
	tasks.readAt = time.Now().Add(time.Hour)

	// The first job finds neither its queue nor the topic of its priority.
	for _, options := range [][]SendOption{{JobID("idle"), AtPriority(High)}, {AtPriority(Low)}} {
		job := tasks.Job(must(tasks.Enqueue(s.ctx, "idle", nil, options...)).ID)
		equal(s.T, s.stateOf(job), JobQueued)
		equal(s.T, must(job.Cancel(s.ctx)), JobCancelled)
	}

	// A purge ends a job without a word to its owner, who has to hear of it before a retry.
	purged := must(tasks.Enqueue(s.ctx, "idle", nil))
	s.python("client.admin.purge('" + queue + "', '" + queue + "')")
	equal(s.T, must(purged.Retry(s.ctx)), JobQueued)
}

func testRefusals(s *scene, tasks *Tasks) {
	for _, job := range []*Job{tasks.Job("none"), tasks.Job(""), s.producer.Tasks("nobody").Job("none")} {
		s.is(job.Result(s.ctx, nil), ErrUnknownJob)
		s.is(errOf(job.Info(s.ctx)), ErrUnknownJob)
		s.is(errOf(job.Cancel(s.ctx)), ErrUnknownJob)
		s.is(errOf(job.Retry(s.ctx)), ErrUnknownJob)
		s.is(errOf(job.Signal(s.ctx, "approved", nil)), ErrUnknownJob)
		s.is(errOf(job.SendMessage(s.ctx, "chat", nil)), ErrUnknownJob)
	}
	for _, options := range [][]SendOption{
		{JobID("")}, {JobID("a\n")}, {Debounce(0)}, {Debounce(time.Second), After(time.Second)},
		{JobID("a"), AtPriority("urgent")}, {KeepExisting()},
	} {
		s.is(errOf(tasks.Enqueue(s.ctx, "approve", nil, options...)), ErrInvalidRequest)
	}
	s.is(errOf(s.producer.Send(s.ctx, s.record("a"), JobID("a"))), ErrInvalidRequest)

	// The status of a job with steps, as an SDK from before owners stores it. It has no queue.
	s.python(
		"call = dict(id='old', task='t', lane='old', arguments={}, enqueued_ms=1, keep_ms=1)",
		"status = __import__('json').dumps(dict(call=call, has_steps=True)).encode()",
		"client.table('tasks.office.state', lazy=True).set(b'job:old', status)",
	)
	soon, cancel := context.WithTimeout(s.ctx, time.Second)
	defer cancel()
	err := errOf(tasks.Job("old").Signal(soon, "approved", nil))
	s.is(err, ErrUnconverted)
	equal(s.T, asError(err).Retriable(), true)
}

func TestAKeyIsRefusedIfPythonMayHaveAnother(t *testing.T) {
	var task taskInfo
	must(0, json.Unmarshal([]byte(`{"name": "t", "unique": "{id}",
		"parameters": [{"name": "id"}, {"name": "x"}],
		"schemas": [{"properties": {"id": {"type": ["boolean", "number", "string"]}}}]}`), &task))
	for id, isRefused := range map[any]bool{2: false, 2.5: false, json.Number("2.0"): false, 2.0: true} {
		_, err := task.call(map[string]any{"id": id, "x": 2.0}, sending{})
		equal(t, errors.Is(err, ErrInvalidArguments), isRefused)
	}
}

func TestAnOrderValueHasTheDigestThatPythonGivesIt(t *testing.T) {
	values := decodeObject([]byte(`{"c":{"id":"é\""},"n":2.0,"rest":[null,true,1.5,{"b":1,"a":3.0}]}`))
	equal(t, must(orderKey("{{c}}-{c.id}/{n}:{rest}", values)), "e69046e7021338df3bb0ae434baba3e9")
}

func TestASchemaOfALaterFormLeavesTheCheckToTheWorker(t *testing.T) {
	var task taskInfo
	must(0, json.Unmarshal([]byte(`{"parameters": [{"name": "a"}],
		"schemas": [{"properties": {"a": {"type": ["string"]}}, "items": true}]}`), &task))
	equal(t, errOf(task.check(map[string]int{"a": 1})), nil)
}

func TestAStateFollowsFromTheStatusAndTheMessage(t *testing.T) {
	const nowMs = 1_000_000
	for _, each := range []struct {
		status  string
		message jobMessage
		want    JobState
	}{
		{`{"phase":"held","owned":{"stage":"asleep"}}`, jobMessage{}, JobScheduled},
		{`{"phase":"held","owned":{"stage":"posting"}}`, jobMessage{}, JobQueued},
		{`{"owned":{}}`, jobMessage{}, JobQueued}, // the owner sends a lost message again
		{`{"owned":{}}`, jobMessage{place: placeSettled}, JobExpired},
		{`{}`, jobMessage{}, JobExpired},
		{`{}`, jobMessage{place: placeLeased}, JobQueued},
		{`{}`, jobMessage{place: placeLeased, hasBegun: true}, JobRunning},
		{`{}`, jobMessage{place: placeWaiting, failures: 1, isDelayed: true}, JobRetrying},
		{`{}`, jobMessage{place: placeDead}, JobFailed},
		{`{"call":{"expires_ms":1}}`, jobMessage{place: placeReady}, JobExpired},
		{`{"cancel_ms":1}`, jobMessage{place: placeSettled}, JobCancelled},
		{`{"phase":"failing"}`, jobMessage{place: placeSettled}, JobFailed},
		{`{"phase":"failed"}`, jobMessage{place: placeReady}, JobQueued}, // after a redrive
	} {
		view := jobView{must(decodeStatus([]byte(each.status))), each.message}
		if view.needsMessage() {
			view, _ = view.corrected(nowMs)
		}
		if view.state() != each.want {
			t.Errorf("%s with %+v: got %s, want %s", each.status, each.message, view.state(), each.want)
		}
	}
}
