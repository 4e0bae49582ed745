package prefetch

// PlacesInUse counts the places that are taken, reserved or requested.
func (s Subscription) PlacesInUse() int {
	s.places.mu.Lock()
	defer s.places.mu.Unlock()
	return s.places.count[placeTaken] + s.places.count[placeReserved] +
		len(s.places.requests[placeTaken]) + len(s.places.requests[placeReserved])
}
