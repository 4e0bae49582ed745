package consumer

import (
	"maps"
	"runtime"
	"slices"
	"sync"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// routerState is what the plugins of one Router share, because its handlers often share a subscriber and a publisher.
type routerState struct {
	subscribed sync.RWMutex // See [drain.Subscriber.With].

	mu      sync.Mutex
	running map[*consumer]bool
	owners  map[string]ownership // By handler name.
	logged  map[string]bool      // Warnings of stores.

	orphans orphanWatch
}

// ownership says which plugin protects a handler. Its pointers are weak, because both lead to the Router.
type ownership struct {
	handler weak.Pointer[message.HandlerFunc] // A name can be used again after its handler has stopped.
	plugin  weak.Pointer[Plugin]

	isForwarder bool
}

var routerStates = struct {
	sync.Mutex
	byRouter map[weak.Pointer[message.Router]]*routerState
}{byRouter: map[weak.Pointer[message.Router]]*routerState{}}

// stateOf returns the state of a Router, which is dropped with it.
func stateOf(router *message.Router) (state *routerState, isNew bool) {
	routerStates.Lock()
	defer routerStates.Unlock()
	key := weak.Make(router)
	if state := routerStates.byRouter[key]; state != nil {
		return state, false
	}
	state = &routerState{running: map[*consumer]bool{}, owners: map[string]ownership{}, logged: map[string]bool{}}
	routerStates.byRouter[key] = state
	runtime.AddCleanup(router, func(key weak.Pointer[message.Router]) {
		routerStates.Lock()
		defer routerStates.Unlock()
		delete(routerStates.byRouter, key)
	}, key)
	return state, true
}

func (s *routerState) ownerOf(handler routerbind.Handler) *Plugin {
	s.mu.Lock()
	defer s.mu.Unlock()
	if owner := s.owners[handler.Route.Handler]; owner.handler.Value() == handler.Func {
		return owner.plugin.Value()
	}
	return nil
}

// isForwarder also knows a Forwarder whose function another plugin has replaced, because its Handlers name it.
func (s *routerState) isForwarder(handler routerbind.Handler) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if owner := s.owners[handler.Route.Handler]; owner.handler.Value() == handler.Func {
		return owner.isForwarder
	}
	return routerbind.IsForwarder(*handler.Func)
}

func (s *routerState) setOwner(handler routerbind.Handler, plugin *Plugin) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.owners[handler.Route.Handler] = ownership{
		handler: weak.Make(handler.Func), plugin: weak.Make(plugin), isForwarder: routerbind.IsForwarder(*handler.Func),
	}
}

func (s *routerState) setRunning(c *consumer, running bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if running {
		s.running[c] = true
	} else {
		delete(s.running, c)
	}
}

// awaitClosing waits for the handlers that are shutting down.
func (s *routerState) awaitClosing() {
	s.mu.Lock()
	running := slices.Collect(maps.Keys(s.running))
	s.mu.Unlock()
	for _, c := range running {
		if async.IsClosed(c.closing) {
			<-c.stopped
		}
	}
}

// logStoreWarnings logs each warning of a consumer's store once per Router.
func (s *routerState) logStoreWarnings(c *consumer) {
	for _, warning := range c.config.Execution.Store.Warnings() {
		s.mu.Lock()
		isNew := !s.logged[warning]
		s.logged[warning] = true
		s.mu.Unlock()
		if isNew {
			c.executor.LogWarning(warning)
		}
	}
}
