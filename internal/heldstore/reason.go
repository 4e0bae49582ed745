package heldstore

import (
	"maps"
	"slices"
)

// Reason says why a message is held. Its values are stored.
type Reason string

// Package deduplicator documents the reasons.
const (
	Failed    Reason = "failed"
	Behind    Reason = "behind"
	Missing   Reason = "predecessor_missing"
	Permanent Reason = "permanent"
	Crashing  Reason = "crashing"
	Unknown   Reason = "effect_unknown"
	NoKey     Reason = "no_key"
	NoEntity  Reason = "no_entity"
	Conflict  Reason = "conflict"
	TooOld    Reason = "too_old"
)

// traits decide how the engine and operators treat the messages of a reason.
type traits struct {
	retried       bool
	outOfTurn     bool
	risky         bool
	blocksNothing bool
}

// reasons is the table of reasons. A stored value that it lacks has no trait, so its message waits for an operator.
var reasons = map[Reason]traits{
	Failed:    {retried: true},
	Behind:    {retried: true, outOfTurn: true},
	Missing:   {retried: true, outOfTurn: true},
	Permanent: {},
	Crashing:  {risky: true},
	Unknown:   {risky: true},
	NoKey:     {blocksNothing: true},
	NoEntity:  {},
	Conflict:  {risky: true, blocksNothing: true},
	TooOld:    {risky: true, blocksNothing: true},
}

// Retried reports whether the message is retried without an operator.
func (r Reason) Retried() bool { return reasons[r].retried }

// OutOfTurn reports whether the message has not failed, but waits for an earlier event.
func (r Reason) OutOfTurn() bool { return reasons[r].outOfTurn }

// Risky reports whether a retry may repeat an effect or crash the process.
func (r Reason) Risky() bool { return reasons[r].risky }

// BlocksNothing reports whether the message is not known to be a new event, so that later ones need not wait for it.
func (r Reason) BlocksNothing() bool { return reasons[r].blocksNothing }

// RiskyReasons returns the reasons that are [Reason.Risky], sorted.
func RiskyReasons() []Reason {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(reasons)), func(r Reason) bool { return !r.Risky() })
}
