package millpond

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"testing"
)

func (s *scene) restOf(output *JobOutput) (items []OutputItem) {
	s.Helper()
	for {
		item, err := output.Next(s.ctx)
		if errors.Is(err, io.EOF) {
			return items
		}
		s.ok(err)
		items = append(items, item)
	}
}

func testOutput(s *scene, tasks *Tasks) {
	// The first output moves into its job's status, and the second needs several chunks.
	for _, size := range []int{1, 40_000} {
		const count = 40
		job := must(tasks.Enqueue(s.ctx, "speak", map[string]any{"count": count, "size": size}))
		output := job.Output("")
		first := must(output.Next(s.ctx))
		var greeting string
		s.ok(json.Unmarshal(first.Value, &greeting))
		equal(s.T, greeting, "<é\u2028>")

		brief, cancel := context.WithTimeout(s.ctx, tick)
		s.is(errOf(output.Next(brief)), ErrOperationTimeout)
		cancel()
		equal(s.T, output.State(), JobState(""))
		must(job.Signal(s.ctx, "go", true))
		rest := s.restOf(output)
		equal(s.T, []any{output.State(), len(rest)}, []any{JobDone, 2 + count})
		draft, mark := rest[0], rest[1]
		equal(s.T, []any{string(draft.Value), mark.IsRestart}, []any{`"draft"`, true})
		equal(s.T, mark.Withdrawn, []int{draft.Part})
		for number, item := range rest[2:] {
			var value struct{ Number int }
			s.ok(json.Unmarshal(item.Value, &value))
			equal(s.T, value.Number, number)
		}

		inPython := strings.Fields(s.office(
			"items = office.app.job('"+job.ID+"').output(after='"+first.Cursor+"')",
			"print(*[item.cursor for item in items])",
		))
		equal(s.T, len(inPython), len(rest))
		for _, at := range []int{0, count / 2, len(rest) - 1} {
			equal(s.T, rest[at].Cursor, inPython[at])
			late := s.restOf(tasks.Job(job.ID).Output(inPython[at]))
			equal(s.T, append(rest[:at+1:at+1], late...), rest)
		}
		if size > 1 {
			readWithOutdatedHead(s, job, output.head, append([]OutputItem{first}, rest...))
		}
	}
}

// readWithOutdatedHead starts with a head from before a merge has appended to the first chunk.
func readWithOutdatedHead(s *scene, job *Job, latest *outputHead, all []OutputItem) {
	output := job.Output("")
	output.head = &outputHead{Name: latest.Name, Start: *must(parseCursor(all[0].Cursor)), Chunks: latest.Chunks[:1]}
	output.hasKey = true
	output.keyVersion = 1
	equal(s.T, s.restOf(output), all)
}

func testOutputEnds(s *scene, tasks *Tasks) {
	arguments := map[string]any{"count": 0, "size": 0}
	failing := must(tasks.Enqueue(s.ctx, "speak", arguments))
	other := must(tasks.Enqueue(s.ctx, "speak", arguments))
	silent := must(tasks.Enqueue(s.ctx, "echo", map[string]any{"value": 1}))
	output := failing.Output("")
	cursor := must(output.Next(s.ctx)).Cursor
	otherOutput := other.Output("")
	must(otherOutput.Next(s.ctx))
	for _, after := range []string{cursor, "999-00000000", "1"} {
		s.is(errOf(other.Output(after).Next(s.ctx)), ErrInvalidRequest)
		s.is(errOf(silent.Output(after).Next(s.ctx)), ErrInvalidRequest)
	}
	s.is(errOf(tasks.Job("nobody").Output("").Next(s.ctx)), ErrUnknownJob)

	must(failing.Signal(s.ctx, "go", false))
	must(other.Cancel(s.ctx))
	ends := map[JobState]*JobOutput{JobFailed: output, JobCancelled: otherOutput, JobDone: silent.Output("")}
	for state, output := range ends {
		for _, item := range s.restOf(output) {
			equal(s.T, item.IsRestart, true)
		}
		equal(s.T, output.State(), state)
	}
}

func TestOutputVectors(t *testing.T) {
	for _, vector := range vectors.Outputs {
		var head outputHead
		must(0, json.Unmarshal([]byte(vector.Head), &head))
		equal(t, head.Start, firstCursor(head.Name))
		items, _, err := itemsOf(head.Start, head.Lines)
		equal(t, []any{err, len(items)}, []any{nil, len(vector.Cursors)})
		for at, item := range items {
			equal(t, item.Cursor, vector.Cursors[at])
		}
	}
}

func TestADamagedLineOfAnOutputIsRefused(t *testing.T) {
	for _, line := range []string{`null`, `7`, `[]`, `[1]`, `["a",1]`, `[1,2,3]`, `{"withdrawn":1}`} {
		if _, err := decodeLine(json.RawMessage(line)); err == nil {
			t.Errorf("%s was accepted", line)
		}
	}
}
