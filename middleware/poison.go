package middleware

import "github.com/watermillidempotent/watermill-idempotent/internal/plain"

// IsPoison reports whether the error of a plain middleware is the failure of its message. It is the filter for
// Watermill's PoisonQueueWithFilter, and keeps the poison queue from filling with healthy messages. It is false for an
// unavailable database, a cancelled context, a deadline that passed before the handler ran or between retries, and a
// set-up that is refused.
func IsPoison(err error) bool { return plain.IsPoison(err) }

// IsPermanent reports whether a retry cannot fix the error of a plain middleware: a missing key, entity or version, the
// same key with other content, a message that is too old, an unknown effect, or an error marked with [Permanent].
// Use it in the ShouldRetry of Watermill's Retry, or instead of [IsPoison] to have all other failures redelivered.
func IsPermanent(err error) bool { return plain.IsPermanent(err) }
