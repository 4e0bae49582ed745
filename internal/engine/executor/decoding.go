package executor

import (
	"bytes"
	"encoding/json"
	"errors"
	"regexp"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
)

// A handler decodes its message's payload, but also the responses of the APIs that it calls. An error of encoding/json is
// bad data in the first case. In the second it is an outage, as when a gateway responds with its error page. The error
// does not say which text it is about, so it is compared with the payload.

// DecodedText is the text that an error of encoding/json is about.
type DecodedText int

// These are the texts that a handler can decode.
const (
	UnknownText DecodedText = iota // It could be either text, or the error is not of encoding/json.
	Payload
	OtherText
)

// DecodedText returns the text that the failure is about, given the payload of its message.
func (f *Failure) DecodedText(payload []byte) DecodedText {
	if f.Retry.Class != scheduler.Data || f.isOfExtractor {
		return UnknownText
	}
	if syntax, ok := errors.AsType[*json.SyntaxError](f.Err); ok {
		return textWithSyntaxError(syntax, payload)
	}
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](f.Err); ok {
		return textWithMismatch(mismatch, payload)
	}
	return UnknownText
}

// RetryFor returns what the scheduler needs to know about the failure of a message with the payload.
func (f *Failure) RetryFor(payload []byte) scheduler.Failure {
	retry := f.Retry
	if f.DecodedText(payload) == OtherText {
		retry.Class = scheduler.Opaque
	}
	return retry
}

// errorPageOffset is how far the decoder gets in an error page at most, as in "502 Bad Gateway". A later error may be in
// JSON that the payload contains, as a string or compressed.
const errorPageOffset = 5

func textWithSyntaxError(syntax *json.SyntaxError, payload []byte) DecodedText {
	own := json.Unmarshal(payload, new(json.RawMessage))
	isSame := own != nil && own.Error() == syntax.Error()
	switch {
	case !isSame && syntax.Offset <= errorPageOffset:
		return OtherText
	case !isSame, len(payload) == 0, beginsWith(payload, "<"):
		return UnknownText // An empty response gives the same error as an empty payload, and an HTML page as XML.
	default:
		return Payload
	}
}

// firstTokens matches the first token of each kind of value that a [json.UnmarshalTypeError] names. The error's offset is
// the end of that token.
var firstTokens = map[string]string{
	"string": `"(\\.|[^"\\])*"`, "number": `[-\d][-+.\deE]*`, "bool": `(true|false)`, "array": `\[`, "object": `\{`,
}

// textWithMismatch looks for the offending value in the payload, by its name, kind and offset. The name is not enough,
// because an API's error may have a member "status" or "id" too.
func textWithMismatch(mismatch *json.UnmarshalTypeError, payload []byte) DecodedText {
	kind, literal, _ := strings.Cut(mismatch.Value, " ") // as in "string" or "number 12.5"
	name := mismatch.Field[strings.LastIndexByte(mismatch.Field, '.')+1:]
	before := `"` + regexp.QuoteMeta(name) + `"\s*:`
	if name == "" {
		before = "^"
	}
	value, err := regexp.Compile(before + `\s*` + firstTokens[kind])
	// An object where a list is expected says nothing: most payloads are objects, and so are most errors of APIs.
	if err != nil || name == "" && kind == "object" {
		return UnknownText
	}
	for _, span := range value.FindAllIndex(payload, -1) {
		// The decoded text may begin within the payload, as the data in an envelope does.
		start := span[1] - int(mismatch.Offset)
		if start < 0 || start > span[0] || start > 0 && !bytes.ContainsAny(payload[start:start+1], "{[") {
			continue
		}
		// Likewise, many payloads and responses begin with {"data":{ or {"data":[.
		isCommonStart := (kind == "object" || kind == "array") && string(bytes.TrimSpace(payload[start:span[0]])) == "{"
		if !isCommonStart && bytes.HasSuffix(payload[:span[1]], []byte(literal)) {
			return Payload
		}
	}
	return UnknownText
}

func beginsWith(payload []byte, prefix string) bool {
	return bytes.HasPrefix(bytes.TrimSpace(payload), []byte(prefix))
}
