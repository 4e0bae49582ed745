package ordering_test

import (
	"bufio"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// What org.apache.kafka.common.utils.Utils.murmur2 of kafka-clients 4.1.0 returned
// for 300 keys of 0 to 255 bytes: see testdata/Murmur2.java.
func TestMurmur2OfTheJavaClient(t *testing.T) {
	t.Parallel()
	file, err := os.Open("testdata/murmur2.txt")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	lines := 0
	for scanner := bufio.NewScanner(file); scanner.Scan(); lines++ {
		text, hash, _ := strings.Cut(scanner.Text(), " ")
		key, err := hex.DecodeString(text)
		want, err2 := strconv.ParseInt(hash, 10, 32)
		if err := errors.Join(err, err2); err != nil {
			t.Fatal(err)
		}
		if got := int32(ordering.Murmur2(string(key))); int64(got) != want {
			t.Errorf("Murmur2(%q) = %d, the Java client has %d", key, got, want)
		}
	}
	if lines != 300 {
		t.Errorf("%d vectors", lines)
	}
}

var partitioners = []ordering.Partitioner{
	"", ordering.Murmur2Partitioner, ordering.CRC32Partitioner, ordering.FNV1aPartitioner, ordering.FNV1aReferencePartitioner,
}

// librdkafka's own vectors (tests/0048-partitioner.c): consistent, murmur2, fnv1a.
func TestPartitionersOfLibrdkafka(t *testing.T) {
	t.Parallel()
	const n = 17
	for key, want := range map[string][3]int{
		"23456": {0xb1b451d7, 0x058d780f, 0x27e6f469},
		"this is another string with more length to it perhaps": {0xb0150df7, 0x4f7703da, 0x155e3e5f},
		"hejsan": {0xd077037e, 0x5ec19395, 0x17b1e27a},
	} {
		for i, p := range []ordering.Partitioner{ordering.CRC32Partitioner, ordering.Murmur2Partitioner, ordering.FNV1aPartitioner} {
			if got := p.Shard(key, n); got != want[i]%n {
				t.Errorf("%s: %q goes to %d, want %d", p, key, got, want[i]%n)
			}
		}
	}
}

func TestPartitionerOutOfRange(t *testing.T) {
	t.Parallel()
	if err := ordering.Partitioner("md5").Validate(); !errors.Is(err, ordering.ErrInvalidOption) || !strings.Contains(err.Error(), `"md5"`) {
		t.Error(err)
	}
	for name, f := range map[string]func(){
		"unknown":  func() { ordering.Partitioner("md5").Shard("k", 1) },
		"no shard": func() { ordering.CRC32Partitioner.Shard("k", 0) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			defer func() {
				if recover() == nil {
					t.Error("no panic")
				}
			}()
			f()
		})
	}
}

// A million keys of each form: the fullest of 16 shards has at most 2 % more
// than its share. CRC-32 and FNV-1a are not asked: they are what other clients
// have.
func TestDistribution(t *testing.T) {
	t.Parallel()
	const keys, shards, most = 1_000_000, 16, 1.02
	forms := map[string]func(i int) string{
		"number": strconv.Itoa,
		"order":  func(i int) string { return "order-" + strconv.Itoa(i) },
		"uuid": func(i int) string {
			x := uint64(i)*0x9e3779b97f4a7c15 + 1
			return fmt.Sprintf("%08x-%04x-4%03x-8%03x-%012x", uint32(x>>32), uint16(x>>16), x&0xfff, x>>52, x*x>>16)
		},
	}
	for name, key := range forms {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var counts [shards]int
			for i := range keys {
				counts[ordering.Shard(key(i), shards)]++
			}
			if ratio := float64(slices.Max(counts[:])) / (keys / shards); ratio > most {
				t.Errorf("max/mean is %.4f, want %.2f at most: %v", ratio, most, counts)
			}
		})
	}
}

func TestRoutingAllocatesNothing(t *testing.T) {
	key := strings.Repeat("k", ordering.MaxKeyLength)
	for _, p := range partitioners {
		if n := testing.AllocsPerRun(100, func() { p.Shard(key, 16) }); n != 0 {
			t.Errorf("%s: %v allocations", p, n)
		}
	}
}
