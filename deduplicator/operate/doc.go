// Package operate shows what is stuck, and lets a person decide what becomes of it: in the
// service's admin pages with [Console], and in a terminal with [Command].
//
//	admin.Handle("/held/", operate.Console(store, func(r *http.Request) (operate.User, error) {
//		return operate.User{Name: nameOf(r), May: operate.Read | operate.Act}, nil
//	}))
//
//	if len(os.Args) > 1 && os.Args[1] == "held" {
//		os.Exit(operate.Command(ctx, store, os.Args[2:]))
//	}
//
// Both use the other functions of this package, and so can a page of your own: [Causes] and
// [Held] list messages, [Preview] says what an action would change and [Do] does it, and
// [Findings] looks for what keeps messages from being handled. [Find] looks up a key, and
// [ChangeHandler] pauses a handler.
package operate
