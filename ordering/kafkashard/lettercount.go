package kafkashard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprogress"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

const (
	countPause    = time.Minute
	countTimeout  = 30 * time.Second
	countLifetime = 2*countPause + countTimeout // A count outlasts one failed attempt.

	// deniedPause follows a request that lacked a permission, because the broker logs each of them.
	deniedPause = 5 * time.Minute

	// lastingFailures is how many counts in a row must fail before that is logged. Fewer can be a broker's restart.
	lastingFailures = 3
)

var (
	errMarkers   = errors.New("the publisher is transactional, and offsets do not tell its markers from dead letters")
	errNoOffsets = errors.New("a partition's leader does not report its offsets")
)

func (s *Subscriber) countDeadLetters(ctx context.Context, topic string) {
	if s.isTransactional {
		logNotCounted(s.logger, topic, errMarkers)
		return
	}
	(&letterCounter{topic: topic, group: s.config.Group, logger: s.logger}).run(ctx, s.options, &s.subscriptions)
}

// countDeadLetters uses franz-go, because sarama's requests cannot be cancelled, and would delay a shutdown.
func (s *WatermillSubscriber) countDeadLetters(ctx context.Context, topic string) {
	settings := s.config.OverwriteSaramaConfig
	options, err := kafkaprobe.OptionsFromSarama(settings)
	if settings.Producer.Transaction.ID != "" {
		err = errMarkers
	}
	if err != nil {
		logNotCounted(s.logger, topic, err)
		return
	}
	options = append(options, kgo.SeedBrokers(s.config.Brokers...), kgo.ClientID(settings.ClientID))
	(&letterCounter{topic: topic, group: s.config.ConsumerGroup, logger: s.logger}).run(ctx, options, &s.subscriptions)
}

func logNotCounted(logger watermill.LoggerAdapter, topic string, err error) {
	logger.Info(prefetch.NotCounted, watermill.LogFields{"topic": topic, "error": err.Error()})
}

// letterCounter counts the records of a poison topic that the command poisoned has not removed for a consumer group. It
// compares offsets and reads no record, because a service may only write to that topic.
type letterCounter struct {
	topic, group string
	logger       watermill.LoggerAdapter
	client       *kgo.Client

	settingsDeniedAt time.Time

	// These are from earlier counts of the topic with this id.
	topicID [16]byte
	starts  map[int32]int64 // each partition's oldest retained offset
	firsts  map[int32]int64 // the first waiting offset of each partition that has one, when oldest was found
	oldest  time.Time
}

// run counts once a minute until ctx ends. It has a client of its own, so that a silent broker cannot hold up the
// requests of Ready, and so that the end of ctx also interrupts a connection's handshake.
func (c *letterCounter) run(ctx context.Context, options []kgo.Opt, results *prefetch.Subscriptions) {
	// By default, the client would close its idle connections, and log in again for every count.
	options = slices.Concat([]kgo.Opt{kgo.ConnIdleTimeout(deniedPause + countPause)}, options,
		[]kgo.Opt{kgo.WithContext(ctx), kgo.MetadataMaxAge(time.Hour), kgo.DisableClientMetrics()})
	var err error
	if c.client, err = newClient(options...); err != nil {
		logNotCounted(c.logger, c.topic, err)
		return
	}
	defer c.client.Close()
	_ = kafkaprobe.SkipSilentSeeds(ctx, c.client) // The counts retry, and report their own errors.
	failures, isLogged := 0, false
	for pause := time.Duration(0); async.Pause(ctx, pause); {
		found, err := c.count(ctx)
		pause, failures = countPause, failures+1
		isDenied := errors.Is(err, kerr.GroupAuthorizationFailed)
		if isDenied {
			pause, err = deniedPause, fmt.Errorf("it needs the Describe permission on %w", err)
		}
		switch isLasting := isDenied || errors.Is(err, kafkatopic.ErrCompacted) || failures >= lastingFailures; {
		case err == nil:
			results.NoteDeadLetters(c.topic, found, countLifetime)
			failures, isLogged = 0, false
		case isLasting && !isLogged && ctx.Err() == nil:
			logNotCounted(c.logger, c.topic, err)
			isLogged = true
		}
	}
}

// count returns what waits now, and logs how many dead letters Kafka has deleted since the last count.
func (c *letterCounter) count(ctx context.Context) (found prefetch.DeadLetters, _ error) {
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	// Read the progress before the partitions' ends, or a running repair could seem to have passed an end.
	progressGroup := c.group + kafkaprogress.GroupSuffix
	commits, err := kafkaprogress.Fetch(ctx, kafkaprobe.Patient{Client: c.client}, progressGroup, c.topic)
	if err != nil {
		return found, err
	}
	starts, ends, err := c.bounds(ctx)
	if err != nil {
		return found, err
	}
	firsts, expired := map[int32]int64{}, int64(0)
	for partition, end := range ends {
		progress, err := kafkaprogress.Parse(commits[partition].Offset, commits[partition].Metadata)
		if err == nil && progress.Reach() > end {
			err = errors.New("its offset is past the end, because the topic was truncated or created again")
		}
		if err != nil {
			return found, fmt.Errorf("group %q, partition %d: %w", progressGroup, partition, err)
		}
		found.Count += progress.Waiting(kafkaprogress.Span{Start: starts[partition], End: end})
		if first := progress.With(kafkaprogress.Span{End: starts[partition]}).Offset; first < end {
			firsts[partition] = first
		}
		if before, isKnown := c.starts[partition]; isKnown {
			expired += progress.Waiting(kafkaprogress.Span{Start: before, End: starts[partition]})
		}
	}
	if found.Count > 0 {
		if found.Expiry, err = c.expiry(ctx, firsts); err != nil {
			return found, err
		}
	}
	if c.starts = starts; expired > 0 {
		// This is no error, because the events may have been repaired with another progress group or with other tools.
		c.logger.Info(fmt.Sprintf("Kafka has deleted %d dead letters that poisoned had not requeued or discarded; "+
			`their log lines "Message poisoned" name the events`, expired), watermill.LogFields{"topic": c.topic, "group": c.group})
	}
	return found, nil
}

// bounds returns the oldest retained offset and the last stable offset of each partition.
func (c *letterCounter) bounds(ctx context.Context) (starts, ends map[int32]int64, _ error) {
	topic, err := describeTopic(ctx, c.client, c.topic)
	if err != nil {
		return nil, nil, err
	}
	if topic.TopicID != c.topicID {
		c.topicID, c.starts, c.firsts = topic.TopicID, nil, nil
	}
	var numbers []int32
	for _, p := range topic.Partitions {
		numbers = append(numbers, p.Partition)
	}
	starts = logStarts(ctx, c.client, c.topic, numbers)
	ends = listOffsets(ctx, c.client, c.topic, numbers, kafkatopic.Latest, kafkatopic.ReadCommitted)
	if len(starts) < len(numbers) || len(ends) < len(numbers) {
		return nil, nil, errNoOffsets
	}
	return starts, ends, nil
}

// expiry returns when Kafka may delete one of the records at firsts, or the zero time if that is never or unknown. It fails
// for a compacted topic, in which offsets do not tell how many records are left.
func (c *letterCounter) expiry(ctx context.Context, firsts map[int32]int64) (time.Time, error) {
	if time.Since(c.settingsDeniedAt) < deniedPause {
		return time.Time{}, nil
	}
	// An error leaves the retention unknown. InitializePoisonTopic reports a missing permission.
	settings, err := kafkatopic.Franz{Client: c.client}.Settings(ctx, c.topic)
	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		c.settingsDeniedAt = time.Now()
	}
	if settings.IsCompacted() {
		return time.Time{}, kafkatopic.ErrCompacted
	}
	if retention, isLimited := settings.Retention(); isLimited && c.findOldest(ctx, firsts) {
		return c.oldest.Add(retention), nil
	}
	return time.Time{}, nil
}

// findOldest sets c.oldest to the second from which the retention of the oldest record at firsts runs, and reports whether
// it could. Kafka deletes a partition from its front, so that is the newest timestamp up to that record.
//
// Without the Read permission, Kafka tells only the first offset at or after a time, and not the time at an offset. So
// findOldest bisects the time since 1970, with about 32 requests, and keeps the result while firsts stays the same.
func (c *letterCounter) findOldest(ctx context.Context, firsts map[int32]int64) (isKnown bool) {
	if maps.Equal(firsts, c.firsts) {
		return true
	}
	numbers, isKnown := slices.Collect(maps.Keys(firsts)), true
	offsetsFrom := func(second int) (offsets map[int32]int64) {
		if isKnown {
			offsets = listOffsets(ctx, c.client, c.topic, numbers, int64(second)*1000, kafkatopic.ReadCommitted)
			isKnown = len(offsets) == len(numbers)
		}
		return offsets
	}
	// If the topic was once compacted, a partition's first record can lie beyond its first offset.
	fronts := offsetsFrom(0)
	tooLate := sort.Search(int(time.Now().Unix())+1, func(second int) bool {
		for partition, offset := range offsetsFrom(second) {
			if offset < 0 || offset > max(firsts[partition], fronts[partition]) {
				return true
			}
		}
		return false
	})
	if !isKnown || tooLate == 0 { // At 0, a partition has no record with a timestamp.
		return false
	}
	c.firsts, c.oldest = firsts, time.Unix(int64(tooLate-1), 0)
	return true
}
