package txscope

import (
	"fmt"
	"sync"
)

// SavepointName is a name that no other open savepoint has, since MySQL replaces a savepoint of the same name.
type SavepointName struct{ name string }

// savepointNames reuses names, so that they do not fill the server's statistics of statements. A sync.Pool would drop
// them at garbage collections.
var savepointNames struct {
	sync.Mutex
	count int
	free  []*SavepointName
}

// NewSavepointName reserves a name.
func NewSavepointName() *SavepointName {
	savepointNames.Lock()
	defer savepointNames.Unlock()
	if last := len(savepointNames.free) - 1; last >= 0 {
		name := savepointNames.free[last]
		savepointNames.free = savepointNames.free[:last]
		return name
	}
	savepointNames.count++
	return &SavepointName{fmt.Sprint("joined_", savepointNames.count)}
}

func (n *SavepointName) String() string { return n.name }

// Free must be called when the savepoint has ended.
func (n *SavepointName) Free() {
	savepointNames.Lock()
	defer savepointNames.Unlock()
	savepointNames.free = append(savepointNames.free, n)
}
