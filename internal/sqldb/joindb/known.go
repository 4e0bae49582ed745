package joindb

import (
	"context"
	"hash/maphash"
	"sync"
)

// maxKnown bounds [knownQueries], which then starts anew. A forgotten query counts as one that was never prepared.
const maxKnown = 1 << 14

var querySeed = maphash.MakeSeed()

// knownQueries has the queries that were prepared without an error. It is safe for concurrent use.
type knownQueries struct {
	mu     sync.Mutex
	hashes map[uint64]bool
}

func (k *knownQueries) has(query string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.hashes[maphash.String(querySeed, query)]
}

func (k *knownQueries) add(query string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.hashes == nil || len(k.hashes) >= maxKnown {
		k.hashes = map[uint64]bool{}
	}
	k.hashes[maphash.String(querySeed, query)] = true
}

// check prepares a new query in an [unnamedMode], only to report any mistake in it. It does so once per query, because
// behind a pooler the prepared statement can stay on the server.
func (k *knownQueries) check(ctx context.Context, on session, query string) error {
	if k.has(query) {
		return nil
	}
	prepared, err := on.PrepareContext(ctx, uniqueText(query))
	if err != nil {
		return err
	}
	k.add(query)
	return prepared.Close()
}
