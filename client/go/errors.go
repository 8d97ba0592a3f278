package millpond

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"millpond.invalid/millpond/internal/pb"
)

// Code is the kind of an [Error], with its number in errors.proto. It is a target for [errors.Is].
type Code int32

// The codes that this client's calls return.
const (
	ErrUnknownTopic       = Code(pb.ErrorCode_ERROR_CODE_UNKNOWN_TOPIC)
	ErrTopicExists        = Code(pb.ErrorCode_ERROR_CODE_TOPIC_EXISTS)
	ErrInvalidTopicName   = Code(pb.ErrorCode_ERROR_CODE_INVALID_TOPIC_NAME)
	ErrUnknownPartition   = Code(pb.ErrorCode_ERROR_CODE_UNKNOWN_PARTITION)
	ErrNotEnoughBrokers   = Code(pb.ErrorCode_ERROR_CODE_NOT_ENOUGH_BROKERS)
	ErrOffsetOutOfRange   = Code(pb.ErrorCode_ERROR_CODE_OFFSET_OUT_OF_RANGE)
	ErrRecordTooLarge     = Code(pb.ErrorCode_ERROR_CODE_RECORD_TOO_LARGE)
	ErrCorruptBatch       = Code(pb.ErrorCode_ERROR_CODE_CORRUPT_BATCH)
	ErrUnsupportedFormat  = Code(pb.ErrorCode_ERROR_CODE_UNSUPPORTED_FORMAT)
	ErrNotEnoughReplicas  = Code(pb.ErrorCode_ERROR_CODE_NOT_ENOUGH_REPLICAS)
	ErrNotLeader          = Code(pb.ErrorCode_ERROR_CODE_NOT_LEADER)
	ErrOutOfOrderSequence = Code(pb.ErrorCode_ERROR_CODE_OUT_OF_ORDER_SEQUENCE)
	ErrBufferFull         = Code(pb.ErrorCode_ERROR_CODE_BUFFER_FULL)
	ErrDeliveryTimeout    = Code(pb.ErrorCode_ERROR_CODE_DELIVERY_TIMEOUT)
	ErrOperationTimeout   = Code(pb.ErrorCode_ERROR_CODE_OPERATION_TIMEOUT)
	ErrDeliveryFailed     = Code(pb.ErrorCode_ERROR_CODE_DELIVERY_FAILED)
	ErrStorageFull        = Code(pb.ErrorCode_ERROR_CODE_STORAGE_FULL)
	ErrCommitFenced       = Code(pb.ErrorCode_ERROR_CODE_COMMIT_FENCED)
	ErrUnknownMember      = Code(pb.ErrorCode_ERROR_CODE_UNKNOWN_MEMBER)
	ErrClientClosed       = Code(pb.ErrorCode_ERROR_CODE_CLIENT_CLOSED)
	ErrClusterUnavailable = Code(pb.ErrorCode_ERROR_CODE_CLUSTER_UNAVAILABLE)
	ErrInvalidConfig      = Code(pb.ErrorCode_ERROR_CODE_INVALID_CONFIG)
	ErrInvalidGroupName   = Code(pb.ErrorCode_ERROR_CODE_INVALID_GROUP_NAME)
	ErrInvalidRecord      = Code(pb.ErrorCode_ERROR_CODE_INVALID_RECORD)
	ErrInvalidRequest     = Code(pb.ErrorCode_ERROR_CODE_INVALID_REQUEST)
	ErrInternal           = Code(pb.ErrorCode_ERROR_CODE_INTERNAL)
	ErrBrokerNotReady     = Code(pb.ErrorCode_ERROR_CODE_BROKER_NOT_READY)
	ErrQueueFull          = Code(pb.ErrorCode_ERROR_CODE_QUEUE_FULL)
	ErrUnauthenticated    = Code(pb.ErrorCode_ERROR_CODE_UNAUTHENTICATED)
	ErrForbidden          = Code(pb.ErrorCode_ERROR_CODE_FORBIDDEN)
	ErrQuotaExceeded      = Code(pb.ErrorCode_ERROR_CODE_QUOTA_EXCEEDED)
	ErrTopicGrown         = Code(pb.ErrorCode_ERROR_CODE_TOPIC_GROWN)
	ErrTooManyKeys        = Code(pb.ErrorCode_ERROR_CODE_TOO_MANY_KEYS)
	ErrUnknownJob         = Code(pb.ErrorCode_ERROR_CODE_UNKNOWN_JOB)
	ErrUnknownTask        = Code(pb.ErrorCode_ERROR_CODE_UNKNOWN_TASK)
	ErrInvalidArguments   = Code(pb.ErrorCode_ERROR_CODE_INVALID_ARGUMENTS)
	ErrJobFailed          = Code(pb.ErrorCode_ERROR_CODE_JOB_FAILED)
	ErrClusterReadOnly    = Code(pb.ErrorCode_ERROR_CODE_CLUSTER_READ_ONLY)
)

// ErrOutcomeUnknown matches an error after which the record may be in the log, or the change made,
// nevertheless. After any other error of a send, it is safe to send again.
var ErrOutcomeUnknown = errors.New("millpond: the outcome is unknown")

// Error returns the code's name, such as UNKNOWN_TOPIC.
func (c Code) Error() string { return strings.TrimPrefix(pb.ErrorCode(c).String(), "ERROR_CODE_") }

// The test vectors keep these two equal to the brokers' table.
var (
	retriableCodes = codeSet(10, 11, 12, 13, 16, 18, 21, 27, 28, 33, 34, 37, 38, 39, 42, 45, 63)
	unknownCodes   = codeSet(11, 14, 17, 18, 19, 20, 27, 33, 36, 44, 62)
)

func codeSet(members ...Code) map[Code]bool {
	set := map[Code]bool{}
	for _, code := range members {
		set[code] = true
	}
	return set
}

// Error is a refusal by a broker or by this client.
type Error struct {
	Code    Code
	Message string
	// Facts has the details by name, as docs/reference/errors.md lists them for a broker's errors.
	Facts map[string]string

	unknown  bool
	isCutOff bool // a deadline or a cancellation has ended the call
	cause    error

	isRetriable bool // even if its code is not
}

var oneLine = strings.NewReplacer("millpond: ", "", "\n", "; ")

func (e *Error) Error() string {
	if e.cause != nil {
		return "millpond: " + e.Message + ": " + oneLine.Replace(e.cause.Error())
	}
	return "millpond: " + e.Message
}

// Unwrap returns the cause, such as the last refusal before a time-out.
func (e *Error) Unwrap() error { return e.cause }

// Is matches the error's code, and [ErrOutcomeUnknown].
//
// A time-out and [ErrBufferFull] also match the context's error, and the error that has held the call up.
func (e *Error) Is(target error) bool {
	return target == e.Code || (target == ErrOutcomeUnknown && e.unknown)
}

// Retriable says whether the same call may succeed later.
func (e *Error) Retriable() bool { return e.isRetriable || retriableCodes[e.Code] }

func (e *Error) number(fact string) int64 {
	n, _ := strconv.ParseInt(e.Facts[fact], 10, 64) // 0 if the fact is missing
	return n
}

func errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

func (e *Error) because(cause error) *Error {
	e.cause = cause
	return e
}

// withOutcome returns a copy for a whole call, whose attempts may each have had another outcome (rule 8).
func (e *Error) withOutcome(unknown bool) *Error {
	copied := *e
	copied.unknown = unknown
	return &copied
}

func errorOf(detail *pb.ErrorDetail) *Error {
	e := &Error{Code: Code(detail.Code), Message: detail.Message, Facts: detail.Facts}
	if _, known := pb.ErrorCode_name[int32(detail.Code)]; !known || e.Code == 0 {
		e.Code = ErrInternal
	}
	outcome, stated := detail.Facts["outcome"]
	e.unknown = outcome != "not_written" && (stated || unknownCodes[e.Code])
	return e
}

const errorKey = "millpond-error-bin"

// errorOfCall converts how the gRPC call with this context ended. Without a detail, no broker has refused it.
func errorOfCall(ctx context.Context, err error, trailer metadata.MD) *Error {
	for _, value := range trailer.Get(errorKey) {
		detail := new(pb.ErrorDetail)
		if proto.Unmarshal([]byte(value), detail) != nil {
			continue
		}
		refusal := errorOf(detail)
		if refusal.Code == ErrUnauthenticated && hasOutdatedToken(ctx) {
			// With this code, the call is repeated.
			return errorf(ErrBrokerNotReady, "the token of this client is being renewed: %s", refusal.Message)
		}
		return refusal
	}
	code, reason := status.Code(err), status.Convert(err).Message()
	if code == codes.Unimplemented {
		return errorf(ErrUnsupportedFormat, "the broker is too old for this call: %s", reason)
	}
	e := errorf(ErrClusterUnavailable, "no answer from a broker: %s", reason)
	e.isCutOff = code == codes.DeadlineExceeded || code == codes.Canceled
	return e.withOutcome(true)
}

func asError(err error) *Error {
	var e *Error
	if errors.As(err, &e) {
		return e
	}
	return errorf(ErrInternal, "unexpected error").because(err)
}

// isDenial says whether the caller's credentials or rights were refused.
func isDenial(e *Error) bool { return e.Code == ErrUnauthenticated || e.Code == ErrForbidden }

// isBehind says whether a broker may only have yet to hear of a topic or partition.
func isBehind(e *Error) bool { return e.Code == ErrUnknownTopic || e.Code == ErrUnknownPartition }
