package core

// Engine is a Store with the operations that only this module's packages call. Store is exported through an alias, so
// each of its own methods is public API that can never change.
type Engine struct{ *Store }

// EngineOf returns the internal view of a store.
func EngineOf(store *Store) Engine { return Engine{store} }
