// Package kafkaprobe keeps a franz-go client from waiting for a silent broker while other brokers respond, and makes
// both franz-go and sarama wait for a broker that limits logins. It also lets franz-go connect with sarama's settings.
//
// A broker is silent if it neither responds nor refuses connections: its process is frozen, or its packets are dropped.
// The client asks one broker at a time, and waits up to 10 s for a silent one. That is all the time that a constructor
// has, and more than a readiness probe has.
package kafkaprobe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// patience is how long a broker is waited for when another one would do. It can be short, because mistaking a slow
	// broker for a silent one only costs a connection.
	patience = 200 * time.Millisecond

	// skipFor is how long silent seed addresses are left out. That is long enough for a client to start, after which it
	// prefers the brokers that the cluster lists.
	skipFor = 15 * time.Second
)

// Connect makes a new client learn the cluster's brokers. Unlike a request, it does not retry a wrong address.
func Connect(ctx context.Context, client *kgo.Client) error {
	if err := SkipSilentSeeds(ctx, client); err != nil {
		return err
	}
	return Patiently(ctx, func() error {
		err := client.Ping(ctx)
		if _, isNetwork := errors.AsType[net.Error](err); !isNetwork || len(client.SeedBrokers()) < 2 {
			return err
		}
		// client.Ping returns only the last seed's error, but another seed has responded before. So ask all brokers, and
		// try again.
		if err := Ping(ctx, client); err != nil {
			return err
		}
		return client.Ping(ctx)
	})
}

// SkipSilentSeeds asks all seed addresses of a new client at once, and makes the client start without the silent ones.
// The client gets them back after 15 s, because they may later be its only way to the cluster. Call it once, before the
// client consumes or sends anything.
//
// If no seed responds, it returns one seed's error, and leaves the client unchanged. A sole seed is not asked.
func SkipSilentSeeds(ctx context.Context, client *kgo.Client) error {
	addresses, _ := client.OptValue(kgo.SeedBrokers).([]string)
	seeds := client.SeedBrokers() // in the order of addresses
	if len(seeds) < 2 || len(seeds) != len(addresses) {
		return nil
	}
	results := askAll(ctx, seeds)
	if !slices.Contains(results, nil) {
		return mostTelling(results)
	}
	var kept []string
	for i, err := range results {
		// Leave out only the silent seeds, whose requests askAll has cancelled. An address that refuses connections delays
		// nobody.
		if !errors.Is(err, context.Canceled) {
			kept = append(kept, addresses[i])
		}
	}
	if len(kept) == len(addresses) {
		return nil
	}
	// The update fails only for a malformed address, and the client has accepted these before.
	restore := time.AfterFunc(skipFor, func() { _ = client.UpdateSeedBrokers(addresses...) })
	context.AfterFunc(client.Context(), func() { restore.Stop() })
	return client.UpdateSeedBrokers(kept...)
}

// askAll asks all brokers at once, and returns the error of each. A broker that lags behind the first response by more
// than patience gets context.Canceled. A refusal because of the login limit counts as a response.
func askAll(ctx context.Context, brokers []*kgo.Broker) []error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make([]error, len(brokers))
	var asking sync.WaitGroup
	for i, broker := range brokers {
		asking.Go(func() {
			if err := ask(ctx, broker); err != nil && !IsLoginLimit(err) {
				results[i] = err
				return
			}
			time.AfterFunc(patience, cancel)
		})
	}
	asking.Wait()
	return results
}

// Ping returns nil as soon as one broker responds. Like the client's own Ping, it sends one request to a healthy
// cluster. But it also asks the next broker when one is slow, not only when one has failed.
func Ping(ctx context.Context, client *kgo.Client) error {
	var asking sync.WaitGroup
	defer asking.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	brokers := append(client.DiscoveredBrokers(), client.SeedBrokers()...)
	results := make(chan error, len(brokers))
	var failures []error
	for next := 0; len(failures) < len(brokers); next++ {
		if next < len(brokers) {
			asking.Go(func() { results <- ask(ctx, brokers[next]) })
		}
		select {
		case err := <-results:
			if err == nil {
				return nil
			}
			failures = append(failures, err)
		case <-time.After(patience):
		}
	}
	return mostTelling(failures)
}

func ask(ctx context.Context, broker *kgo.Broker) error {
	request := kmsg.NewPtrMetadataRequest()
	request.Topics = []kmsg.MetadataRequestTopic{} // Nil would ask for all topics.
	_, err := broker.Request(ctx, request)
	return err
}

var errUnreachable = errors.New("check that the brokers are healthy, and that this client can reach the addresses in " +
	"their advertised.listeners")

// ExplainUnreachable adds the likely causes to a timeout or a network error of a client that has connected before. A
// client uses the configured addresses only to learn those that the brokers advertise. If those are wrong, as is common
// with Docker, connecting succeeds and later requests fail.
func ExplainUnreachable(err error) error {
	_, isNetwork := errors.AsType[net.Error](err) // This includes context.DeadlineExceeded.
	isExplained := errors.Is(err, errUnreachable) || IsLoginLimit(err)
	if isExplained || !isNetwork && !errors.Is(err, io.EOF) {
		return err
	}
	return fmt.Errorf("%w; %w", err, errUnreachable)
}

// mostTelling prefers an error such as a rejected password to the timeout or the refused connection of another broker.
func mostTelling(failures []error) error {
	for _, err := range failures {
		if _, isNetwork := errors.AsType[net.Error](err); !isNetwork {
			return err
		}
	}
	return failures[0]
}
