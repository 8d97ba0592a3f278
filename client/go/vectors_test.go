package millpond

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"

	"millpond.invalid/millpond/internal/pb"
)

type vectorRecord struct {
	Offset, Timestamp int64
	Key, Value        *string
	Headers           [][2]string
}

var vectors = func() (v struct {
	Batches []struct {
		Name, Hex  string
		Canonical  bool
		NextOffset int64 `json:"next_offset"`
		Records    []vectorRecord
	}
	BadBatches []struct{ Name, Hex, Error string } `json:"bad_batches"`
	Partitions []struct {
		KeyHash               string `json:"key_hash"`
		Key                   string
		Partitions, Partition int
	}
	Companions []struct {
		Owner, ID   string
		IsCompanion bool `json:"is_companion"`
	}
	Fair []struct {
		Template, Digest string
		Arguments        json.RawMessage
	}
	Schemas   map[string]declaredSchema
	Arguments []struct {
		Schemas       []string
		Given, Filled json.RawMessage
		Refused       string
	}
	Outputs []struct {
		Head    string
		Cursors []string
	}
	Errors []struct {
		Number        int32
		Name, Outcome string
		Retriable     bool
	}
}) {
	must(0, json.Unmarshal(must(os.ReadFile("testdata/vectors.json")), &v))
	return v
}()

func unhex(text string) []byte { return must(hex.DecodeString(text)) }

func hexOf(data []byte) *string {
	if data == nil {
		return nil
	}
	return new(hex.EncodeToString(data))
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func TestBatchesHaveTheirRecordsAndCanonicalOnesAreEncodedToTheSameBytes(t *testing.T) {
	for _, vector := range vectors.Batches {
		t.Run(vector.Name, func(t *testing.T) {
			b, rest, err := decodeBatch(append(unhex(vector.Hex), 1))
			equal(t, err, nil)
			equal(t, rest, []byte{1})
			equal(t, b.nextOffset, vector.NextOffset)
			got, again := []vectorRecord{}, &columns{}
			for _, r := range b.records {
				headers := [][2]string{}
				for _, header := range r.Headers {
					headers = append(headers, [2]string{header.Name, *hexOf(header.Value)})
				}
				got = append(
					got,
					vectorRecord{r.Offset, r.Timestamp.UnixMilli(), hexOf(r.Key), hexOf(r.Value), headers},
				)
				again.add(&r, r.Timestamp.UnixMilli())
			}
			if equal(t, got, vector.Records); vector.Canonical {
				data := again.encode(NoCompression)
				stamp(data, 7, 1, 5)
				equal(t, *hexOf(data), vector.Hex)
			}
		})
	}
}

func TestBadBatchesAreRefused(t *testing.T) {
	for _, vector := range vectors.BadBatches {
		if _, _, err := decodeBatch(unhex(vector.Hex)); err == nil || err.Code.Error() != vector.Error {
			t.Errorf("%s: got %v, want %s", vector.Name, err, vector.Error)
		}
	}
}

func TestNoChangedByteOfABatchCausesAPanic(t *testing.T) {
	for _, vector := range vectors.Batches {
		whole := unhex(vector.Hex)
		for at := range whole {
			for _, flip := range []byte{1, 0x10, 0xff} {
				data := bytes.Clone(whole)
				data[at] ^= flip
				stamp(data, 7, 1, 5)
				if b, _, err := decodeBatch(data); err != nil && b.records != nil {
					t.Fatalf("%s has records and an error after a change at %d", vector.Name, at)
				}
			}
		}
	}
}

func TestKeysCompanionsAndTurnsAreThoseOfTheSDK(t *testing.T) {
	for _, vector := range vectors.Partitions {
		got, _ := partitionFor(vector.KeyHash, unhex(vector.Key), vector.Partitions)
		equal(t, got, vector.Partition)
	}
	for _, vector := range vectors.Companions {
		equal(t, isCompanion(unhex(vector.ID), unhex(vector.Owner)), vector.IsCompanion)
	}
	for _, vector := range vectors.Fair {
		equal(t, must(fairKey(vector.Template, decodeObject(vector.Arguments))), vector.Digest)
	}
}

func TestErrorsAreThoseOfTheBrokers(t *testing.T) {
	for _, vector := range vectors.Errors {
		detail := &pb.ErrorDetail{Code: pb.ErrorCode(vector.Number)}
		err := errorOf(detail)
		equal(t, err.Code.Error(), vector.Name)
		equal(t, err.Retriable(), vector.Retriable)
		equal(t, errors.Is(err, ErrOutcomeUnknown), vector.Outcome == "unknown")
		detail.Facts = map[string]string{"outcome": "unknown"}
		equal(t, errors.Is(errorOf(detail), ErrOutcomeUnknown), true)
	}
	equal(t, errorOf(&pb.ErrorDetail{Code: 9999}).Code, ErrInternal)
}

func TestArgumentsAreRefusedOrFilledAsTheirSchemasSay(t *testing.T) {
	for _, each := range vectors.Arguments {
		var schemas []declaredSchema
		for _, name := range each.Schemas {
			schemas = append(schemas, vectors.Schemas[name])
		}
		fitted, err := fitToSchemas(each.Given, schemas)
		switch {
		case each.Filled != nil:
			equal(t, err, nil)
			equal(t, string(fitted), string(must(encodeJSON(each.Filled))))
		case each.Refused == "":
			equal(t, err, nil)
			equal(t, string(fitted), string(each.Given))
		case err == nil || !strings.HasPrefix(err.Error(), `"`+each.Refused+`"`):
			t.Errorf("%s must be refused at %s: %v", each.Given, each.Refused, err)
		}
	}
}
