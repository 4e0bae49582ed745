package kafkatopic

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kerr"
)

// Creator creates the safest topics that a cluster allows.
type Creator struct {
	Admin Admin
	Seeds string // The configured addresses tell this cluster's topics from those of another.
}

// ownTopics has the Spec of each topic that this process has created, by its ownTopic. It is global because one client can
// create a topic, as for broker.Config.Topics, before another learns that it is a poison topic.
var ownTopics sync.Map

type ownTopic struct{ seeds, name string }

// Create creates a topic, and succeeds if it exists already. A poison topic gets settings with which it keeps its dead
// letters. Hosted brokers may refuse any setting or number of replicas, so it tries ever plainer variants, and spec last.
func (c Creator) Create(ctx context.Context, topic string, spec Spec, isPoison bool) error {
	variants, err := c.replicated(ctx, topic, spec)
	if err != nil {
		return ignoreExisting(err)
	}
	retentions := []map[string]string{nil}
	if isPoison {
		retentions = []map[string]string{lasting, {RetentionMS: unlimited}, nil}
	}
	for _, variant := range append(variants, spec) {
		if isPoison {
			// The user's settings are for all of a subscriber's topics, and dead letters must not replace each other.
			variant = variant.with(nil)
			delete(variant.Settings, CleanupPolicy)
		}
		for _, retention := range retentions {
			tried := variant.with(retention)
			if _, err = c.Admin.Create(ctx, topic, tried, false); err == nil {
				ownTopics.Store(ownTopic{c.Seeds, topic}, tried)
			}
			if !isRefusal(err) {
				return ignoreExisting(err)
			}
		}
	}
	return err
}

// replicated returns the variants of spec that survive the loss of a broker better than spec does, the safest first. It
// keeps a number of replicas that the user has chosen, and any default of the brokers but Kafka's own.
func (c Creator) replicated(ctx context.Context, topic string, spec Spec) ([]Spec, error) {
	const safe = 3
	isChosen := spec.Replicas != BrokersDefault || len(spec.Assignment) > 0
	if c.Admin.RunningBrokers() < 2 || isChosen && spec.Replicas < safe {
		return nil, nil
	}
	effective, err := c.Admin.Create(ctx, topic, spec, true)
	if err != nil && !isRefusal(err) {
		return nil, err
	}
	isHidden := effective.Replicas < 1
	needsReplicas := effective.Replicas == 1
	if isHidden && !isChosen {
		// If the cluster has no room for four replicas, then three cannot be fewer than its default.
		_, err := c.Admin.Create(ctx, topic, spec.withReplicas(safe+1), true)
		if err != nil && !isRefusal(err) {
			return nil, err
		}
		needsReplicas = errors.Is(err, kerr.InvalidReplicationFactor)
	}
	twoInSync := map[string]string{MinInSync: "2"}
	if inSync, isKnown := effective.Settings[MinInSync]; isKnown && inSync != "1" {
		twoInSync = nil
	}
	switch {
	case needsReplicas:
		// Ask for three even if fewer brokers run now, because Kafka also places replicas on a stopped one.
		three := spec.withReplicas(safe)
		return []Spec{three.with(twoInSync), three, spec.withReplicas(2)}, nil
	case effective.Replicas >= safe:
		return []Spec{spec.with(twoInSync)}, nil
	}
	return nil, nil
}

// with returns a copy that also has those of the settings that s lacks.
func (s Spec) with(settings map[string]string) Spec {
	all := map[string]string{}
	maps.Copy(all, settings)
	maps.Copy(all, s.Settings)
	s.Settings = all
	return s
}

func (s Spec) withReplicas(replicas int16) Spec {
	s.Replicas = replicas
	return s
}

// isRefusal reports whether the brokers do not allow a topic's settings or its number of replicas.
func isRefusal(err error) bool {
	refusals := []error{kerr.PolicyViolation, kerr.InvalidConfig, kerr.InvalidReplicationFactor, kerr.InvalidRequest}
	return slices.ContainsFunc(refusals, func(refusal error) bool { return errors.Is(err, refusal) })
}

func ignoreExisting(err error) error {
	if errors.Is(err, kerr.TopicAlreadyExists) {
		return nil
	}
	return err
}
