package millpond

import (
	"bytes"
	"io"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
)

// Compression is a codec for batches. Consumers and workers read all of them.
type Compression uint8

// The codecs, with their numbers in a batch's attributes.
const (
	NoCompression Compression = 0
	Gzip          Compression = 1
	LZ4           Compression = 3
	Zstd          Compression = 4
)

var (
	gzipWriters = sync.Pool{New: func() any { return gzip.NewWriter(nil) }}
	// Brokers and the SDK need the size in the frame, which a single segment always has.
	zstdWriter = sync.OnceValue(func() *zstd.Encoder {
		return must(
			zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithSingleSegment(true),
				zstd.WithEncoderCRC(false)),
		)
	})
	zstdReader = sync.OnceValue(func() *zstd.Decoder {
		return must(
			zstd.NewReader(nil, zstd.WithDecoderMaxMemory(bodyBytesMax), zstd.WithDecodeAllCapLimit(true)),
		)
	})
)

// must is for calls that fail only by a bug here: constant options, and writes to memory.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// compress appends the body to dst as one frame.
func compress(codec Compression, dst, body []byte) []byte {
	out := bytes.NewBuffer(dst)
	var writer io.WriteCloser
	switch codec {
	case Zstd:
		return zstdWriter().EncodeAll(body, dst)
	case Gzip:
		pooled := gzipWriters.Get().(*gzip.Writer)
		defer gzipWriters.Put(pooled)
		pooled.Reset(out)
		writer = pooled
	default:
		framed := lz4.NewWriter(out)
		must(0, framed.Apply(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false)))
		writer = framed
	}
	must(writer.Write(body))
	must(0, writer.Close())
	return out.Bytes()
}

// decompress returns a body of exactly this size, and unpacks no more than that.
func decompress(codec Compression, block []byte, size int) ([]byte, *Error) {
	body, err := block, error(nil)
	switch codec {
	case NoCompression:
	case Zstd:
		body, err = zstdReader().DecodeAll(block, make([]byte, 0, size))
	case LZ4:
		body, err = readUpTo(lz4.NewReader(bytes.NewReader(block)), size)
	case Gzip:
		var reader *gzip.Reader
		if reader, err = gzip.NewReader(bytes.NewReader(block)); err == nil {
			body, err = readUpTo(reader, size)
		}
	default:
		return nil, errorf(ErrUnsupportedFormat, "a batch with the codec %d", codec)
	}
	if err != nil || len(body) != size {
		return nil, errorf(
			ErrCorruptBatch,
			"a batch does not hold the %d bytes that it declares",
			size,
		).because(err)
	}
	return body, nil
}

// readUpTo reads one byte more than size, if there is one.
func readUpTo(reader io.Reader, size int) ([]byte, error) {
	body := bytes.NewBuffer(make([]byte, 0, size+1+bytes.MinRead))
	_, err := body.ReadFrom(io.LimitReader(reader, int64(size)+1))
	return body.Bytes(), err
}
