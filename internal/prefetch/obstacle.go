package prefetch

// Obstacle is why a subscriber that can read ahead delivers one message at a time. The reader knows whether its handler
// needs more, so it is the one to warn.
type Obstacle struct {
	// Text names the queue, what it lacks, and the remedy.
	Text string

	// Shared says that the broker spreads the queue's messages over all of its consumers, in no order.
	Shared bool
}

// SetObstacle records the present obstacle, or nil for none. A nil reader ignores it.
func (r *Reader) SetObstacle(obstacle *Obstacle) {
	if r != nil {
		r.obstacle.Store(obstacle)
	}
}

// Obstacle returns what [Reader.SetObstacle] has recorded last. A nil reader has none.
func (r *Reader) Obstacle() *Obstacle {
	if r == nil {
		return nil
	}
	return r.obstacle.Load()
}
