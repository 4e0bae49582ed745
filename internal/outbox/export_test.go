package outbox

import "time"

func init() { hanging = 2 * time.Second }

// Remind runs the check that an instance relays the outbox.
func (o *Outbox) Remind() { o.remind() }
