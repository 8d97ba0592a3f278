package millpond

import (
	"hash/crc32"
	"math/bits"
)

// partitionFor places a key as every client must, by the topic's setting key_hash.
func partitionFor(keyHash string, key []byte, partitions int) (int, *Error) {
	var hash uint32
	switch keyHash {
	case "", "murmur3":
		hash = murmur3(key)
	case "murmur2":
		hash = murmur2(key) &^ (1 << 31)
	case "crc32":
		hash = crc32.ChecksumIEEE(key)
	default:
		return 0, errorf(ErrUnsupportedFormat, "this client does not know the key_hash %q", keyHash)
	}
	return int(hash % uint32(partitions)), nil
}

// tail reads the last bytes of a key, fewer than four, as a little-endian number.
func tail(key []byte) (word uint32) {
	for i, b := range key {
		word |= uint32(b) << (8 * i)
	}
	return word
}

// murmur3 is MurmurHash3 for x86 with 32 bits and seed 0.
func murmur3(key []byte) uint32 {
	scramble := func(word uint32) uint32 { return bits.RotateLeft32(word*0xcc9e2d51, 15) * 0x1b873593 }
	hash, size := uint32(0), uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		hash = bits.RotateLeft32(hash^scramble(little.Uint32(key)), 13)*5 + 0xe6546b64
	}
	hash ^= scramble(tail(key)) ^ size
	hash = (hash ^ hash>>16) * 0x85ebca6b
	hash = (hash ^ hash>>13) * 0xc2b2ae35
	return hash ^ hash>>16
}

// murmur2 is MurmurHash2 with Kafka's seed.
func murmur2(key []byte) uint32 {
	const factor = 0x5bd1e995
	hash := 0x9747b28c ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := little.Uint32(key) * factor
		hash = hash*factor ^ (word^word>>24)*factor
	}
	if len(key) > 0 {
		hash = (hash ^ tail(key)) * factor
	}
	hash = (hash ^ hash>>13) * factor
	return hash ^ hash>>15
}
