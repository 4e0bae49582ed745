package amqp_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

const noBody = ""

// manage calls the management API of the fixture's broker, and returns the response.
func (f *fixture) manage(method, path, body string) []byte {
	f.Helper()
	ctx := context.WithoutCancel(f.Context()) // Cleanups call it too.
	request, err := http.NewRequestWithContext(ctx, method, f.managementURL()+"/api/"+path, strings.NewReader(body))
	require.NoError(f, err)
	request.Header.Set("Content-Type", "application/json")
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	require.NoError(f, err)
	defer func() { _ = response.Body.Close() }()
	text, err := io.ReadAll(response.Body)
	require.NoError(f, err)
	require.Less(f, response.StatusCode, http.StatusMultipleChoices, "%s %s: %s", method, path, text)
	return text
}

func (f *fixture) managementURL() string {
	variable := "TEST_AMQP_MANAGEMENT_URL"
	address, err := url.Parse(f.url)
	require.NoError(f, err)
	if newer, err := url.Parse(os.Getenv("TEST_AMQP4_URL")); err == nil && newer.Host == address.Host {
		variable = "TEST_AMQP4_MANAGEMENT_URL"
	}
	require.NotEmpty(f, os.Getenv(variable), "set %s, or run the tests through tests/services", variable)
	return os.Getenv(variable)
}

func (f *fixture) vhost() string { return url.PathEscape(f.raw.Config.Vhost) }

// applyPolicy applies a definition to the queues of the fixture's topic alone.
func (f *fixture) applyPolicy(definition string) {
	f.Helper()
	f.applyPolicyWithPriority(0, definition)
}

// applyPolicyWithPriority is applyPolicy for a policy that overrides those with a lower priority.
func (f *fixture) applyPolicyWithPriority(priority int, definition string) {
	f.Helper()
	path := fmt.Sprintf("policies/%s/%s-%d", f.vhost(), f.topic, priority)
	f.manage(http.MethodPut, path,
		fmt.Sprintf(`{"pattern":%q,"apply-to":"queues","priority":%d,"definition":%s}`, "^"+f.topic, priority, definition))
	f.Cleanup(func() { f.manage(http.MethodDelete, path, noBody) })
}

// permissions are regular expressions, in which TOPIC stands for the fixture's topic.
type permissions struct{ configure, write, read string }

const password = "test"

// newUser creates a user who has no permissions yet, and returns the name.
func (f *fixture) newUser() string {
	f.Helper()
	name := watermill.NewShortUUID()
	f.manage(http.MethodPut, "users/"+name, fmt.Sprintf(`{"password":%q,"tags":"management"}`, password))
	f.Cleanup(func() { f.manage(http.MethodDelete, "users/"+name, noBody) })
	return name
}

// permit replaces a user's permissions in the fixture's virtual host.
func (f *fixture) permit(user string, p permissions) {
	f.Helper()
	body := fmt.Sprintf(`{"configure":%q,"write":%q,"read":%q}`, p.configure, p.write, p.read)
	f.manage(http.MethodPut, "permissions/"+f.vhost()+"/"+user, strings.ReplaceAll(body, "TOPIC", f.topic))
}

// user makes a config connect as a new user.
func (f *fixture) user(p permissions) func(*amqpshard.Config) {
	f.Helper()
	name := f.newUser()
	f.permit(name, p)
	address, err := url.Parse(f.url)
	require.NoError(f, err)
	address.User = url.UserPassword(name, password)
	return func(c *amqpshard.Config) { c.URLs = []string{address.String()} }
}

// newVirtualHost returns a fixture in a new virtual host, which is deleted with all its contents at the end.
func (f *fixture) newVirtualHost() *fixture {
	f.Helper()
	name := "test" + watermill.NewShortUUID()
	f.manage(http.MethodPut, "vhosts/"+name, "{}")
	f.Cleanup(func() { f.manage(http.MethodDelete, "vhosts/"+name, noBody) })
	address, err := url.Parse(f.url)
	require.NoError(f, err)
	f.manage(http.MethodPut, "permissions/"+name+"/"+address.User.Username(), `{"configure":".*","write":".*","read":".*"}`)
	address.Path = "/" + name
	return connect(f.T, address.String())
}

// atLeast reports whether the broker has this version or a later one.
func (f *fixture) atLeast(major, minor int) bool {
	var hasMajor, hasMinor int
	_, err := fmt.Sscanf(fmt.Sprint(f.raw.Properties["version"]), "%d.%d", &hasMajor, &hasMinor)
	require.NoError(f, err)
	return hasMajor > major || hasMajor == major && hasMinor >= minor
}

// readAhead subscribes as the plugin does, with a window that exceeds the prefetch.
func (f *fixture) readAhead(config amqpshard.Config) *brokers.Reader {
	f.Helper()
	return brokers.ReadAhead(f, brokers.Open(amqpshard.NewSubscriber(config, nil))(f), f.topic, 1000)
}

// publishBacklog declares the group and publishes a series of n messages.
func (f *fixture) publishBacklog(config amqpshard.Config, n int) {
	f.Helper()
	f.subscriber(config)
	require.NoError(f, f.publisher(config).Publish(f.topic, brokers.Series("a", n)...))
}

func oneShard(c *amqpshard.Config) { c.Shards = 1 }
