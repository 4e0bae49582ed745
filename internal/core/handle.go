package core

// Handle is what deduplicator.Store embeds. It has no exported field or method, so only this module reaches the [Store]
// behind it.
type Handle struct{ store *Store }

func (h *Handle) handle() *Handle { return h }

// public is *deduplicator.Store, which this package cannot import.
type public[S any] interface {
	*S
	handle() *Handle
}

// Wrap returns the deduplicator.Store of an implementation. Call it as Wrap[deduplicator.Store].
func Wrap[S any, P public[S]](store *Store) P {
	wrapped := P(new(S))
	wrapped.handle().store = store
	return wrapped
}

// StoreOf returns the implementation of a deduplicator.Store, or nil for nil.
func StoreOf[S any, P public[S]](store P) *Store {
	if store == nil {
		return nil
	}
	return store.handle().store
}
