package plain

// An entity's later events overtake a dead letter, whose requeue then applies it last. Nothing stores whether there were
// such events, so a dead letter says only whether they would matter. The operator decides about the rest.

// NoteAnyOrder records that the handler does not need each entity's order. A nil Try ignores it.
func (t *Try) NoteAnyOrder() {
	if t != nil && !t.Chain.takesAnyOrder.Load() {
		t.Chain.takesAnyOrder.Store(true)
	}
}

// NoteVersioned records that the message has reached stale rejection. A nil Try ignores it.
func (t *Try) NoteVersioned() {
	if t != nil && !t.isVersioned.Swap(true) && !t.Chain.hasVersions.Load() {
		t.Chain.hasVersions.Store(true)
	}
}

// NotePassedKey records that deduplication has let the message through. A nil Try ignores it.
func (t *Try) NotePassedKey() {
	if t != nil {
		t.hasPassedKey.Store(true)
	}
}

// TakesAnyOrder reports whether the message may be applied after its entity's later events. If it has failed too early to
// show whether stale rejection applies, the handler's other messages decide.
func (d *Delivery) TakesAnyOrder() bool {
	meetsStaleRejection := d.isVersioned.Load() || !d.hasPassedKey.Load() && d.Chain.hasVersions.Load()
	return d.Chain.takesAnyOrder.Load() || meetsStaleRejection
}
