package text_test

import (
	"errors"
	"fmt"
	"io"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

func TestOnlyTheHostOfAURLIsKept(t *testing.T) {
	t.Parallel()
	for in, want := range map[string]string{
		`Get "https://api.example/geo?key=secret": EOF`:           `Get "https://api.example/…": EOF`,
		`Get "https://api.example/?q=\"a b\"&key=secret": EOF`:    `Get "https://api.example/…": EOF`,
		`call: "Get \"http://[::1]:80/a?key=secret\": EOF" again`: `call: "Get \"http://[::1]:80/…\": EOF" again`,
		`GET https://api.example/?key=secret giving up`:           `GET https://api.example/… giving up`,
		`post to https://hooks.example/T1/secret: status 500`:     `post to https://hooks.example/…: status 500`,
		`dial (wss://me:secret@api.example:8443).`:                `dial (wss://api.example:8443).`,
		`parse "postgres://me:se/cret@db": invalid port`:          `parse "postgres://me/…": invalid port`,
		`{"url":"HTTPS://api.example/a#secret","code":5}`:         `{"url":"HTTPS://api.example/…","code":5}`,
		`Get "https://api.example/a?key=secr`:                     `Get "https://api.example/…`,
		`Get "https://api.example/": EOF`:                         `Get "https://api.example/": EOF`,
		`another message with key "21:https://shop.example/a1:7"`: `another message with key "21:https://shop.example/a1:7"`,
	} {
		assert.Equal(t, want, text.WithoutURLs(in))
	}
}

func FuzzURLInAnErrorLosesItsSecret(f *testing.F) {
	f.Add("notify: ", "geo", `q="a b"`, uint8(0))
	f.Add(`"://`, `a"\`, "next=https://other.example/", uint8(2))
	f.Fuzz(func(t *testing.T, prefix, path, query string, quotings uint8) {
		const secret = "s3cr3t"
		short := text.WithoutURLs(prefix)
		assert.LessOrEqual(t, len(short), 2*len(prefix), "any text can be shortened")
		if strings.Contains(prefix+path+query, secret) || strings.Contains(prefix, "://") {
			return
		}
		request := url.URL{
			Scheme: "https", User: url.UserPassword("me", secret), Host: "api.example",
			Path: "/" + path + secret, RawQuery: query + "&key=" + secret,
		}
		says := prefix + " " + (&url.Error{Op: "Get", URL: request.String(), Err: io.EOF}).Error()
		for range quotings % 3 {
			says = strconv.Quote(says)
		}
		short = text.WithoutURLs(says)
		assert.NotContains(t, short, secret)
		assert.Contains(t, short, "https://api.example/…")
		assert.Contains(t, short, ": EOF")
		assert.Equal(t, short, text.WithoutURLs(short), "a text can pass several writers")
	})
}

// silentError has its cause only behind Unwrap.
type silentError struct{ cause error }

func (silentError) Error() string   { return "" }
func (e silentError) Unwrap() error { return e.cause }

func TestErrorWithoutATextTakesTheFirstOfItsChain(t *testing.T) {
	t.Parallel()
	assert.Equal(t, "read: EOF", text.Of(silentError{silentError{fmt.Errorf("read: %w", io.EOF)}}))
	assert.Equal(t, "EOF", text.Of(fmt.Errorf("%w%w", silentError{}, silentError{io.EOF})))
	assert.Equal(t, "an error without a text", text.Of(silentError{errors.New("")}))
}
