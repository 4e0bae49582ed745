// Package kafkaprogress reads and writes the record of which dead letters have left a Kafka poison topic. The command
// poisoned stores it, and the subscribers read it to count the dead letters that wait.
package kafkaprogress

import (
	"bytes"
	"cmp"
	"compress/flate"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"io"
	"math"
	"slices"
	"strings"
	"sync"
)

// GroupSuffix is appended to a consumer group's name to name its progress group, whose offsets record which dead
// letters have been requeued or discarded.
const GroupSuffix = ".poisoned"

// Progress says which records of a poison topic's partition have been requeued or discarded.
//
// Kafka cannot remove a record, and an offset cannot pass one that is to stay. Copying that record to the end would
// show it twice to every other reader of the topic. So the removed records beyond the offset are listed in the metadata
// that Kafka stores with a committed offset, and a repair never writes to the poison topic.
type Progress struct {
	Offset  int64  // All records before it are removed.
	removed []Span // The removed records beyond Offset. The spans are sorted, and touch neither each other nor Offset.
}

// Span is the offsets from Start up to, but not including, End.
type Span struct{ Start, End int64 }

const (
	progressPrefix = "removed:"

	// maxProgressBytes is the default of the brokers' offset.metadata.max.bytes. It holds about 1,000 spans at
	// irregular distances, and more if they are close together.
	maxProgressBytes = 4096
)

// firstEndingFrom returns the index of the first span whose end is at least offset.
func (p Progress) firstEndingFrom(offset int64) int {
	i, _ := slices.BinarySearchFunc(p.removed, offset, func(s Span, offset int64) int { return cmp.Compare(s.End, offset) })
	return i
}

// Has reports whether the record at offset is removed.
func (p Progress) Has(offset int64) bool {
	i := p.firstEndingFrom(offset + 1)
	return offset < p.Offset || i < len(p.removed) && p.removed[i].Start <= offset
}

// With returns a copy in which the records of s are removed too.
func (p Progress) With(s Span) Progress {
	first := p.firstEndingFrom(s.Start)
	last := first
	for ; last < len(p.removed) && p.removed[last].Start <= s.End; last++ {
		s = Span{Start: min(s.Start, p.removed[last].Start), End: max(s.End, p.removed[last].End)}
	}
	if s.Start <= p.Offset {
		return Progress{Offset: max(p.Offset, s.End), removed: p.removed[last:]}
	}
	return Progress{Offset: p.Offset, removed: slices.Concat(p.removed[:first], []Span{s}, p.removed[last:])}
}

// Union returns a copy in which the records that other has removed are removed too.
func (p Progress) Union(other Progress) Progress {
	for _, s := range other.removed {
		p = p.With(s)
	}
	return p.With(Span{End: other.Offset})
}

// Waiting returns how many offsets of s are not removed.
func (p Progress) Waiting(s Span) int64 {
	s.Start = max(s.Start, p.Offset)
	count := max(0, s.End-s.Start)
	for _, r := range p.removed {
		count -= max(0, min(r.End, s.End)-max(r.Start, s.Start))
	}
	return count
}

// Reach returns the offset after the last removed record.
func (p Progress) Reach() int64 {
	if len(p.removed) == 0 {
		return p.Offset
	}
	return p.removed[len(p.removed)-1].End
}

// SpareBytes returns how many bytes new spans may add to the offset's metadata. It keeps a reserve, because even
// merging two spans can lengthen the compressed text, and removing the dead letters between spans must stay possible.
func (p Progress) SpareBytes() int {
	const reserve = 96
	return maxProgressBytes - reserve - len(p.Metadata())
}

// HasRoomFor reports whether the offset's metadata stays within its size limit if s is added.
func (p Progress) HasRoomFor(s Span) bool {
	next := p.With(s)
	if len(next.removed) > len(p.removed) {
		return next.SpareBytes() >= 0
	}
	return len(next.Metadata()) <= maxProgressBytes
}

// RoomForAnySpans returns how many more spans fit into the metadata in the worst case. The actual spans of a batch are
// not known in advance, because each message that the broker refuses leaves a gap between them.
func (p Progress) RoomForAnySpans() int {
	// A span is stored as two distances. Assume three bytes for each, the longest Huffman code for each byte, and base64.
	const spanBytes = 16
	return p.SpareBytes() / spanBytes
}

// compressors are reused because each takes several hundred KiB, and there is a commit for every batch.
var compressors = sync.Pool{New: func() any {
	writer, _ := flate.NewWriter(nil, flate.HuffmanOnly) // It fails only for an unknown level.
	return writer
}}

// Metadata encodes the removed spans for an offset commit. The distances between consecutive span bounds are written as
// varints, deflated, encoded in base64 and appended to progressPrefix. The first distance is from 0, so the spans keep
// their meaning if someone moves the offset.
func (p Progress) Metadata() string {
	if len(p.removed) == 0 {
		return ""
	}
	var distances []byte
	var previous int64
	for _, s := range p.removed {
		distances = binary.AppendUvarint(distances, uint64(s.Start-previous))
		distances = binary.AppendUvarint(distances, uint64(s.End-s.Start))
		previous = s.End
	}
	var deflated bytes.Buffer
	writer := compressors.Get().(*flate.Writer)
	defer compressors.Put(writer)
	writer.Reset(&deflated)
	_, _ = writer.Write(distances) // Writing to a bytes.Buffer cannot fail.
	_ = writer.Close()
	return progressPrefix + base64.RawStdEncoding.EncodeToString(deflated.Bytes())
}

var errDamagedProgress = errors.New("the metadata of its offset is damaged: reset the offset, or use another progress group")

// Parse reads a committed offset. It ignores metadata that other clients have written.
func Parse(offset int64, metadata string) (Progress, error) {
	encoded, isOurs := strings.CutPrefix(metadata, progressPrefix)
	if !isOurs {
		return Progress{Offset: offset}, nil
	}
	distances, err := io.ReadAll(flate.NewReader(base64.NewDecoder(base64.RawStdEncoding, strings.NewReader(encoded))))
	if err != nil {
		return Progress{}, errDamagedProgress
	}
	var p Progress
	for previous := int64(0); len(distances) > 0; {
		var bounds [2]int64
		for i := range bounds {
			distance, size := binary.Uvarint(distances) // The distance is 0 after an error.
			if distance == 0 || distance > uint64(math.MaxInt64-previous) {
				return Progress{}, errDamagedProgress
			}
			previous += int64(distance)
			bounds[i], distances = previous, distances[size:]
		}
		p.removed = append(p.removed, Span{Start: bounds[0], End: bounds[1]})
	}
	return p.With(Span{End: offset}), nil
}
