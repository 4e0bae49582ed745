package amqpshard

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

const (
	policyInterval = time.Minute
	maxPolicyBytes = 4 << 20 // limits the size of one response of the management API

	// unreachableLimit is a delivery limit that restarts and rebalances do not reach in practice.
	unreachableLimit = 1_000_000
)

var errNoPolicies = errors.New("the management API does not report the policies of all queues")

// policy is the part of a queue's effective policy that affects delivery and order.
type policy struct {
	DeliveryLimit  *int64 `json:"delivery-limit"`
	MaxLength      *int64 `json:"max-length"`
	MaxLengthBytes *int64 `json:"max-length-bytes"`
	Overflow       string `json:"overflow"`
	MessageTTL     *int64 `json:"message-ttl"`
	Expires        *int64 `json:"expires"`
	DelayedRetry   string `json:"delayed-retry-type"`
	Upstream       string `json:"federation-upstream"`
	UpstreamSet    string `json:"federation-upstream-set"`
}

// UnmarshalJSON also accepts an empty array, which is how Erlang can encode an empty policy.
func (p *policy) UnmarshalJSON(data []byte) error {
	if string(data) == "[]" {
		return nil
	}
	type fields policy
	return json.Unmarshal(data, (*fields)(p))
}

func (p *policy) limitsDeliveries() bool {
	return p.DeliveryLimit != nil && *p.DeliveryLimit >= 0 && *p.DeliveryLimit < unreachableLimit
}

func (p *policy) liftsLimit() bool { return p.DeliveryLimit != nil && *p.DeliveryLimit < 0 }

// hazards describes each setting that drops or reorders messages.
func (p *policy) hazards() (found []string) {
	if p.limitsDeliveries() {
		found = append(found, fmt.Sprintf("delivery-limit %d drops prefetched messages after restarts", *p.DeliveryLimit))
	}
	found = append(found, p.losses("while the service is stopped")...)
	if p.DelayedRetry != "" && p.DelayedRetry != "disabled" {
		found = append(found, fmt.Sprintf("delayed-retry-type %q reorders messages at a restart", p.DelayedRetry))
	}
	if p.Upstream != "" || p.UpstreamSet != "" {
		found = append(found, "federation-upstream splits a shard between two brokers' consumers")
	}
	return found
}

// losses describes each setting that drops messages before their delivery. whenUnused is a phrase for the warning that
// says when the queues have no consumer, such as "while the service is stopped".
func (p *policy) losses(whenUnused string) (found []string) {
	dropsOldest := p.Overflow != "reject-publish"
	if p.MaxLength != nil && dropsOldest {
		found = append(found, fmt.Sprintf("max-length %d without overflow reject-publish drops messages", *p.MaxLength))
	}
	if limit := p.MaxLengthBytes; limit != nil && dropsOldest {
		found = append(found, fmt.Sprintf("max-length-bytes %d without overflow reject-publish drops messages", *limit))
	}
	if p.MessageTTL != nil {
		found = append(found, fmt.Sprintf("message-ttl %d drops messages in a backlog", *p.MessageTTL))
	}
	if p.Expires != nil {
		found = append(found, fmt.Sprintf("expires %d deletes the queues %s", *p.Expires, whenUnused))
	}
	return found
}

func policyWarning(hazard string) string {
	return "the policy setting " + hazard + "; override the policy for the group's queues (docs/brokers/rabbitmq.md)"
}

// watchPolicies warns of harmful policies until ctx ends. AMQP cannot show them, so it uses the management API.
func (s *session) watchPolicies(ctx context.Context) {
	began := time.Now()
	for pause := time.Duration(0); async.Pause(ctx, pause); {
		policies, err := fetchPolicies(ctx, s.config, s.source.queues())
		pause = policyInterval
		switch {
		case errors.Is(err, errNoPolicies) && time.Since(began) < policyInterval:
			pause = time.Second // The API lags some seconds behind new queues.
		case err != nil && ctx.Err() == nil:
			s.warn("policies were not checked; verify Config.ManagementURL and the user's management tag: " + err.Error())
		}
		if len(policies) > 0 {
			s.policyLimits.Store(slices.ContainsFunc(policies, (*policy).limitsDeliveries))
			s.policyLifts.Store(slices.ContainsFunc(policies, (*policy).liftsLimit))
		}
		safe := err == nil
		for _, p := range policies {
			for _, hazard := range p.hazards() {
				safe = false
				s.warn(policyWarning(hazard))
			}
		}
		s.policiesSafe.Store(safe)
		if !s.checkUnreadPolicies(ctx) && time.Since(began) < policyInterval {
			pause = time.Second
		}
	}
}

// fetchPolicies returns the effective policies of the named queues. If the management API omits some queues, it returns
// the policies of the others together with errNoPolicies.
func fetchPolicies(ctx context.Context, config Config, names []string) ([]*policy, error) {
	request, err := queuesRequest(ctx, config, names)
	if err != nil {
		return nil, err
	}
	encryption, err := managementTLS(config, request.URL.Hostname())
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, TLSClientConfig: encryption}
	response, err := (&http.Client{Transport: transport, Timeout: answerTimeout}).Do(request)
	if err != nil {
		return nil, err
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("the management API responded with status %d", response.StatusCode)
	}
	var queues struct {
		Items []struct {
			Policy *policy `json:"effective_policy_definition"`
		} `json:"items"`
	}
	if err := json.NewDecoder(io.LimitReader(response.Body, maxPolicyBytes)).Decode(&queues); err != nil {
		return nil, fmt.Errorf("decode the management API's response: %w", err)
	}
	var policies []*policy
	for _, queue := range queues.Items {
		if queue.Policy != nil {
			policies = append(policies, queue.Policy)
		}
	}
	if len(policies) < len(names) {
		return policies, errNoPolicies
	}
	return policies, nil
}

// queuesRequest builds the management API's request for the named queues. names is either a single queue, or the queues
// of one consumer group, whose names differ only after the last dot.
func queuesRequest(ctx context.Context, config Config, names []string) (*http.Request, error) {
	address, err := parseManagementURL(config.ManagementURL)
	if err != nil {
		return nil, err
	}
	broker, _ := amqp.ParseURI(config.URLs[0]) // NewSubscriber has validated it.
	user := cmp.Or(address.User, url.UserPassword(broker.Username, broker.Password))
	address = address.JoinPath("api", "queues", url.PathEscape(cmp.Or(config.Connection.Vhost, broker.Vhost)))
	address.User = nil // The HTTP client's errors quote the URL, so keep the credentials out of it.
	pattern := regexp.QuoteMeta(names[0])
	if len(names) > 1 {
		pattern = regexp.QuoteMeta(names[0][:strings.LastIndex(names[0], ".")]) + `\.(\d{3}|unrouted)`
	}
	address.RawQuery = url.Values{
		"name": {"^" + pattern + "$"}, "use_regex": {"true"},
		"page": {"1"}, "page_size": {"500"}, "columns": {"name,effective_policy_definition"},
	}.Encode()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address.String(), http.NoBody)
	if err != nil {
		return nil, err
	}
	password, _ := user.Password()
	request.SetBasicAuth(user.Username(), password)
	return request, nil
}

func parseManagementURL(text string) (*url.URL, error) {
	address, err := url.Parse(text) // This error is not returned, because it would show the password.
	if err != nil || address.Host == "" || address.Scheme != "http" && address.Scheme != "https" {
		return nil, fmt.Errorf("%w: amqpshard.Config.ManagementURL is no http:// or https:// URL; "+
			"special characters of a password must be percent-encoded", ordering.ErrInvalidOption)
	}
	return address, nil
}

// managementTLS derives the TLS settings for the management API on host from those of the AMQP connections.
func managementTLS(config Config, host string) (*tls.Config, error) {
	nodes := make([]amqp.URI, len(config.URLs))
	for i, url := range config.URLs {
		nodes[i], _ = amqp.ParseURI(url) // NewSubscriber has validated it.
	}
	index := slices.IndexFunc(nodes, func(node amqp.URI) bool { return strings.EqualFold(node.Host, host) })

	settings := config.Connection.TLSClientConfig.Clone()
	if settings == nil {
		// Like amqp091-go, use the URL's TLS parameters only if there is no TLSClientConfig.
		var err error
		settings, err = tlsOfURI(nodes[max(0, index)])
		if err != nil {
			return nil, err
		}
	}
	if index >= 0 {
		settings.NextProtos = nil
		return settings, nil
	}
	// The API's host is not one of the AMQP nodes. Leave out the server name and any custom or disabled verification,
	// which the user meant only for those nodes.
	return &tls.Config{
		MinVersion: settings.MinVersion, RootCAs: settings.RootCAs,
		Certificates: settings.Certificates, GetClientCertificate: settings.GetClientCertificate,
	}, nil
}

// tlsOfURI builds TLS settings from an AMQP URL's parameters. They also trust the system's certificate authorities,
// because the management API often has a public certificate.
func tlsOfURI(uri amqp.URI) (*tls.Config, error) {
	settings := &tls.Config{MinVersion: tls.VersionTLS12, ServerName: uri.ServerName}
	if uri.CACertFile != "" {
		pem, err := os.ReadFile(uri.CACertFile)
		if err != nil {
			return nil, fmt.Errorf("read the URL's cacertfile: %w", err)
		}
		system, _ := x509.SystemCertPool() // If the system's pool is unavailable, only the file is trusted.
		settings.RootCAs = cmp.Or(system, x509.NewCertPool())
		settings.RootCAs.AppendCertsFromPEM(pem)
	}
	if uri.CertFile != "" && uri.KeyFile != "" {
		certificate, err := tls.LoadX509KeyPair(uri.CertFile, uri.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("read the URL's certfile and keyfile: %w", err)
		}
		settings.Certificates = []tls.Certificate{certificate}
	}
	return settings, nil
}

// manyRequeues is the delivery count from which inspect warns. One rolling deploy usually requeues a message less often.
const manyRequeues = 3

// inspect warns if a delivery shows that the broker may drop or reorder messages.
func (s *session) inspect(d *amqp.Delivery) {
	requeues, _ := d.Headers[DeliveryCountMetadata].(int64)
	if requeues >= manyRequeues && !s.policiesSafe.Load() {
		s.warn(fmt.Sprintf("messages were requeued %d times or more, and a delivery-limit policy would drop them "+
			"unhandled; override it (docs/brokers/rabbitmq.md), and set ManagementURL to check for one", manyRequeues))
	}
	if d.Priority != 0 {
		s.warn("a producer sets the priority property, by which RabbitMQ 4 reorders messages; publish without it")
	}
	if d.Expiration != "" {
		s.warn("a producer sets the expiration property, so messages in a backlog are dropped; publish without it")
	}
}
