package operate

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
)

// serveOptions are the flags of held serve.
type serveOptions struct {
	listen string
	act    bool
}

const defaultListen = "127.0.0.1:8080"

var serveCommand = command{
	name: "serve", section: tools, summary: "run the web console, read-only on " + defaultListen,
	details: "It has no login. Prefer an SSH tunnel or kubectl port-forward to a public address.",
	flags: []flagSpec{
		textFlag("listen", "HOST:PORT", "the address (default "+defaultListen+")",
			func(o *options) *string { return &o.serving.listen }),
		payloadFlag,
		boolFlag("act", "allow changes", func(o *options) *bool { return &o.serving.act }),
		asFlag,
	},
	defaults: func(t *terminal) { t.serving.listen = defaultListen },
	changes:  func(o *options) bool { return o.serving.act },
	run:      (*terminal).serve,
}

// serve runs the console until ctx ends.
func (t *terminal) serve(ctx context.Context) error {
	user, mode := User{Name: t.as}, "read-only; --act allows changes"
	if t.payload {
		user.May |= Read
	}
	if t.serving.act {
		if strings.TrimSpace(t.as) == "" {
			return fmt.Errorf("%w: --act needs your name; give it with --as or HELD_USER", errUsage)
		}
		user.May |= Act
		mode = "changes are recorded under " + line(t.as)
	}
	host, port, err := net.SplitHostPort(t.serving.listen)
	if err != nil {
		return fmt.Errorf("%w: --listen %q must be HOST:PORT, such as 127.0.0.1:8080", errUsage, t.serving.listen)
	}
	// There is no login, so ":8080" must not mean every interface.
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(cmp.Or(host, "127.0.0.1"), port))
	if err != nil {
		return fmt.Errorf("%w; choose another address with --listen", err)
	}
	local := isLoopback(listener.Addr().String())
	if !local {
		_, _ = fmt.Fprintf(t.err, "held: the console has no login: anyone who can reach %s can use it\n", listener.Addr())
	}
	console := Console(t.store, func(r *http.Request) (User, error) {
		// A web site could point its own name at this address and so become the console's origin.
		if local && !isLoopback(r.Host) {
			return User{}, fmt.Errorf("host %q is not a loopback address", r.Host)
		}
		return user, nil
	})
	server := &http.Server{Handler: console, ReadHeaderTimeout: pageLimit}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	t.print("serving http://%s/ (%s)\n", listener.Addr(), mode)
	err = server.Serve(listener)
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func isLoopback(hostPort string) bool {
	host := (&url.URL{Host: hostPort}).Hostname()
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}
