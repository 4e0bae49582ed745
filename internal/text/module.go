package text

import (
	"reflect"
	"strings"
)

// Module is the path of this library's module with a final slash, and so the start of the full names of its types and
// functions. It is read from a type, so that it is also right in a fork.
var Module = strings.TrimSuffix(reflect.TypeFor[loggableError]().PkgPath(), "internal/text")
