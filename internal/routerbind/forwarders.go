package routerbind

// OnlyForwards reports whether a handler is that of Watermill's Forwarder or Requeuer. These only pass messages on, and
// the same message may pass them many times.
func OnlyForwards(handler string) bool { return handler == "events_forwarder" || handler == "requeuer" }
