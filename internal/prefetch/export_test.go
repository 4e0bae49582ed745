package prefetch

// PlacesInUse counts the places that are taken, reserved or requested.
func (s Subscription) PlacesInUse() int {
	s.places.mu.Lock()
	defer s.places.mu.Unlock()
	return s.places.count[placeTaken] + s.places.count[placeReserved] +
		len(s.places.requests[placeTaken]) + len(s.places.requests[placeReserved])
}

// SlotsInUse counts the retry slots that are taken or requested, apart from those that rest.
func (s Subscription) SlotsInUse() int {
	s.places.mu.Lock()
	defer s.places.mu.Unlock()
	probes := s.places.probeSlots.taken + len(s.places.probeSlots.queue)
	return probes + s.places.slots.taken - len(s.places.slots.resting) + len(s.places.slots.queue)
}

// Load is [Place.Load].
func (s Subscription) Load() Load {
	load, _ := (&Place{all: s.places}).Load()
	return load
}
