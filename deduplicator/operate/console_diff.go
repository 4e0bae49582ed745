package operate

import (
	"slices"
	"strings"
)

// markDifferences marks the lines in which two payloads differ, and reports whether there are any. It never leaves a
// difference unmarked, but may mark equal lines between two that differ.
func markDifferences(original, correction *contentView) bool {
	a, b := linesOf(original.Payload), linesOf(correction.Payload)
	start, end := 0, 0 // how many lines are equal at either side
	for start < min(len(a), len(b)) && slices.Equal(a[start], b[start]) {
		start++
	}
	for start+end < min(len(a), len(b)) && slices.Equal(a[len(a)-1-end], b[len(b)-1-end]) {
		end++
	}
	differs := false
	mark := func(lines, other [][]piece) (all []piece) {
		for i, line := range lines {
			isBetween := i >= start && i < len(lines)-end
			isDifferent := isBetween && (len(lines) != len(other) || !slices.Equal(line, other[i]))
			differs = differs || isDifferent
			for _, p := range line {
				p.Differs = isDifferent
				all = append(all, p)
			}
		}
		return all
	}
	original.Payload, correction.Payload = mark(a, b), mark(b, a)
	return differs
}

// linesOf splits pieces after each line break.
func linesOf(pieces []piece) (lines [][]piece) {
	var current []piece
	for _, p := range pieces {
		for text := range strings.Lines(p.Text) {
			current = append(current, piece{Class: p.Class, Text: text})
			if strings.HasSuffix(text, "\n") {
				lines, current = append(lines, current), nil
			}
		}
	}
	if len(current) > 0 {
		lines = append(lines, current)
	}
	return lines
}
