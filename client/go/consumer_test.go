package millpond

import (
	"slices"
	"testing"
)

func (s *scene) sendAt(priority Priority) {
	s.Helper()
	s.ok(errOf(s.producer.Send(s.ctx, s.record(string(priority)), AtPriority(priority))))
}

func TestAConsumerReadsAllPrioritiesAlsoOneThatAppearsLater(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	s.sendAt(Normal)
	s.sendAt(High)
	consumers := []*Consumer{s.consumer(), s.consumer(InGroup(s.name))}
	for _, consumer := range consumers {
		equal(t, slices.Sorted(slices.Values(s.read(consumer, 2))), []string{"high", "normal"})
	}
	s.sendAt(Low)
	for _, consumer := range consumers {
		equal(t, s.read(consumer, 1), []string{"low"})
	}
}

func TestAGroupFromTheEndReadsAllOfAPriorityThatAppearedWhileItWasAway(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	first := s.consumer(FromEnd(), InGroup(s.name))
	s.send("read")
	equal(t, s.read(first, 1), []string{"read"})
	s.ok(first.Commit(s.ctx))
	s.ok(first.Close())
	s.sendAt(High)
	equal(t, s.read(s.consumer(FromEnd(), InGroup(s.name)), 1), []string{"high"})
}

func TestAGroupContinuesAfterATrimAndStopsAtExpiredRecords(t *testing.T) {
	s := newScene(t, Topic{Partitions: 1})
	finish := func(want string, options ...ConsumerOption) {
		t.Helper()
		member := s.consumer(append(options, InGroup(s.name))...)
		equal(t, s.read(member, 1), []string{want})
		s.ok(member.Commit(s.ctx))
		s.ok(member.Close())
	}
	s.send("read", "trimmed", "kept", "expired")
	finish("read")
	s.python("client.admin.trim_topic(topic, before=2)")
	finish("kept")

	s.python(
		"import time",
		"client.admin.alter_topic(topic, config={'retention_ms': 1})",
		"while client.admin.list_offsets(topic)[topic, 0] < 4: time.sleep(0.1)",
		"client.admin.alter_topic(topic, config={'retention_ms': -1})",
	)
	s.send("later")
	for _, options := range [][]ConsumerOption{{FromOffset(3)}, {InGroup(s.name)}, {InGroup(s.name)}} {
		stopped := s.consumer(options...)
		s.is(errOf(stopped.Next(s.ctx)), ErrOffsetOutOfRange)
		s.ok(stopped.Close())
	}
	equal(t, s.read(s.consumer(), 1), []string{"later"})
	equal(t, s.read(s.consumer(InGroup(s.name+"-new")), 1), []string{"later"})
	finish("later", SkipDeleted())
}
