package sim_test

import (
	"errors"
	"fmt"
	"slices"
	"time"
)

var errBudget = errors.New("a budget is exceeded")

// budget is a bound that the documentation states for the time of a fault. It returns an error if that was exceeded.
type budget func(outcome) error

func (o outcome) checkBudgets() error {
	var all []error
	for _, b := range append([]budget{connectionsAreLimited, callsAreTimed}, o.scenario.budgets...) {
		if err := b(o); err != nil {
			all = append(all, fmt.Errorf("%w: %w", errBudget, err))
		}
	}
	return errors.Join(all...)
}

// connectionsAreLimited holds in every schedule: a store needs MaxTransactions + 2 connections. It asks about the
// outcome of an overdue commit on a further one.
func connectionsAreLimited(o outcome) error {
	if limit := o.scenario.service.maxTransactions; limit > 0 && o.connections > limit+2+o.overdueCommits {
		return fmt.Errorf("an instance used %d connections at a time, with MaxTransactions(%d)", o.connections, limit)
	}
	return nil
}

// callsAreTimed holds in every schedule: HandlerTimeout ends each attempt.
func callsAreTimed(o outcome) error {
	service := o.scenario.service
	// Without prefetch, the timeout is in the context that such a decorator drops.
	if service.noTimeout || service.noPrefetch && service.decorator == replacesContext {
		return nil
	}
	for _, c := range o.calls {
		if c.took > service.handlerTimeout()+timerSlack {
			return fmt.Errorf("%v ran for %v, with a HandlerTimeout of %v", c, c.took, service.handlerTimeout())
		}
	}
	return nil
}

// timerSlack is how much a timeout may be off.
const timerSlack = 200 * time.Millisecond

// delayAtMost bounds the time from the arrival of each event to its commit.
func delayAtMost(bound time.Duration, events ...*event) budget {
	return func(o outcome) error { return slowest("take effect", bound, events, o.arrivedAt, o.committedAt) }
}

// outputDelayAtMost bounds the time from the commit of each event to the publication of its output.
func outputDelayAtMost(bound time.Duration, events ...*event) budget {
	return func(o outcome) error { return slowest("be published", bound, events, o.committedAt, o.publishedAt) }
}

func slowest(what string, bound time.Duration, events []*event, from, to map[*event]time.Duration) error {
	e := slices.MaxFunc(events, func(a, b *event) int { return int((to[a] - from[a]) - (to[b] - from[b])) })
	if took := to[e] - from[e]; took > bound {
		return fmt.Errorf("%v took %v to %s, and may take %v", e, took.Round(time.Millisecond), what, bound)
	}
	return nil
}

// retriedWithin demands that an event is retried, and bounds the time between two of its calls.
func retriedWithin(bound time.Duration, e *event) budget {
	return func(o outcome) error {
		calls := slices.DeleteFunc(slices.Clone(o.calls), func(c call) bool { return c.event != e })
		if len(calls) < 2 {
			return fmt.Errorf("%v was not retried: its first call came too late to fail", e)
		}
		for n, c := range calls[1:] {
			if waited := c.at - calls[n].at; waited > bound {
				return fmt.Errorf("%v waited %v for its retry, and may wait %v", e, waited.Round(time.Millisecond), bound)
			}
		}
		return nil
	}
}

// passesAtMost bounds the average number of passes through the middlewares, until the faults are over.
func passesAtMost(perMessage int) budget {
	return func(o outcome) error {
		if messages := len(o.scenario.traffic); o.passes > perMessage*messages {
			return fmt.Errorf("%d messages took %d passes, and may take %d each", messages, o.passes, perMessage)
		}
		return nil
	}
}

// holdsAtMost bounds the rows that are added to held_messages in a period.
func holdsAtMost(rows int, from, to time.Duration) budget {
	return func(o outcome) error {
		holds := slices.DeleteFunc(slices.Clone(o.holds), func(at time.Duration) bool { return at < from || at >= to })
		if len(holds) > rows {
			return fmt.Errorf("%d messages were held from %v to %v, and %d may be", len(holds), from, to, rows)
		}
		return nil
	}
}

// callsAtMost bounds the calls of the handler that start in a period, which counts from when a situation first occurs.
func callsAtMost(calls int, since situation, from, to time.Duration) budget {
	return func(o outcome) error {
		at := o.reachedAt[since]
		if n := len(o.callsBetween(at+from, at+to)); n > calls {
			return fmt.Errorf("%d calls started from %v to %v after the %s, and %d may", n, from, to, since, calls)
		}
		return nil
	}
}

func (o outcome) callsBetween(from, to time.Duration) []call {
	return slices.DeleteFunc(slices.Clone(o.calls), func(c call) bool { return c.at < from || c.at >= to })
}

// follows demands a situation within some time of its cause.
func follows(effect, cause situation, bound time.Duration) budget {
	return func(o outcome) error {
		if !o.reached(effect) || o.reachedAt[effect] > o.reachedAt[cause]+bound {
			return fmt.Errorf("%q did not follow within %v of the %s", effect, bound, cause)
		}
		return nil
	}
}

func never(s situation) budget {
	return func(o outcome) error {
		if o.reached(s) {
			return fmt.Errorf("%q occurred at %v, and must not", s, o.reachedAt[s].Round(time.Millisecond))
		}
		return nil
	}
}
