package millpond

import (
	"slices"
	"time"
)

// Record is what a producer sends and a consumer reads. A nil Key or Value differs from an empty one: the
// record has no key, or is a tombstone.
type Record struct {
	Topic   string
	Key     []byte
	Value   []byte
	Headers []Header
	// Timestamp is kept to the millisecond. A producer takes the present for the zero time.
	Timestamp time.Time
	// Partition and Offset say where a record was read. Producers choose anew; see [ToPartition].
	Partition int
	Offset    int64
}

// Header is a named value of a record. Names are UTF-8, and may repeat.
type Header struct {
	Name  string
	Value []byte
}

// Header returns the last value with this name, or nil.
func (r *Record) Header(name string) []byte {
	for _, header := range slices.Backward(r.Headers) {
		if header.Name == name {
			return header.Value
		}
	}
	return nil
}

const recordOverhead, headerOverhead = 22, 8

// size is the most bytes that the record adds to the body of a batch.
func (r *Record) size() int {
	size := recordOverhead + len(r.Key) + len(r.Value)
	for _, header := range r.Headers {
		size += headerOverhead + len(header.Name) + len(header.Value)
	}
	return size
}

// Priority says how urgent a message of a work queue is.
type Priority string

// While all have messages, workers take 50, 25, 15, 7 and 3 of a hundred from these.
const (
	Critical   Priority = "critical"
	High       Priority = "high"
	Normal     Priority = "normal"
	Low        Priority = "low"
	Background Priority = "background"
)

var (
	priorities = []Priority{Critical, High, Normal, Low, Background}
	weights    = []float64{50, 25, 15, 7, 3}
)

func (p Priority) isUnknown() bool { return !slices.Contains(priorities, p) }

func (p Priority) refusal() error {
	return errorf(ErrInvalidRequest, "the priority must be one of %v, not %q", priorities, p)
}

// topic returns the name of the topic that has the messages of owner with this priority.
func (p Priority) topic(owner string) string {
	if p == Normal {
		return owner
	}
	return owner + "." + string(p)
}
