package millpond

import (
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
		"a job that waits has no message, and goes on under a token": testWaiting,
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
