package errs

import "time"

// RetryAfterError is an error with the delay before the next attempt.
type RetryAfterError struct {
	Err   error
	Delay time.Duration
}

func (e *RetryAfterError) Error() string { return e.Err.Error() }
func (e *RetryAfterError) Unwrap() error { return e.Err }

// RetryMark is a marker method. It tells the store not to rerun the transaction by itself, even if Err is a lock error.
func (e *RetryAfterError) RetryMark() {}

// RestError is an error that pauses the whole handler.
type RestError struct {
	Err      error
	Duration time.Duration
}

func (e *RestError) Error() string { return e.Err.Error() }
func (e *RestError) Unwrap() error { return e.Err }

// RetryMark is the same marker as [RetryAfterError.RetryMark].
func (e *RestError) RetryMark() {}
