package routerbind

import (
	"reflect"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// renamed returns a copy of a type in which every field called name, at any depth that matters, has another name.
func renamed(original reflect.Type, name string) reflect.Type {
	switch {
	case original.Kind() == reflect.Map:
		return reflect.MapOf(original.Key(), reflect.PointerTo(renamed(original.Elem().Elem(), name)))
	case original.Kind() == reflect.Slice:
		return reflect.SliceOf(renamed(original.Elem(), name))
	case original.Kind() != reflect.Struct || original.PkgPath() != reflect.TypeFor[message.Router]().PkgPath():
		return original
	}
	fields := reflect.VisibleFields(original)
	for i := range fields {
		fields[i].Type = renamed(fields[i].Type, name)
		if fields[i].Name == name {
			fields[i].Name += "2"
		}
	}
	return reflect.StructOf(fields)
}

func TestARenamedFieldIsRefused(t *testing.T) {
	t.Parallel()
	router := reflect.TypeFor[message.Router]()
	if err := checkLayout(renamed(router, "logger")); err != nil {
		t.Fatalf("a field that is not used matters: %v", err)
	}
	for name := range strings.FieldsSeq("handlers handlersLock middlewares middlewaresLock publisherDecorators Handler " +
		"HandlerName name subscriber subscriberName subscribeTopic publisher publisherName publishTopic handlerFunc") {
		if err := checkLayout(renamed(router, name)); err == nil || !strings.Contains(err.Error(), supportedVersions) {
			t.Errorf("without %s the error is %v", name, err)
		}
	}
}

func TestFieldsThatCannotBeReachedAreRefused(t *testing.T) {
	t.Parallel()
	_, err := Bind(&message.Router{})
	require.ErrorContains(t, err, "handlersLock is nil")
	require.ErrorContains(t, checkLayout(reflect.TypeFor[struct{ *message.Router }]()), supportedVersions)

	fields := reflect.VisibleFields(reflect.TypeFor[message.Router]())
	for i, field := range fields {
		if field.Name == "handlers" {
			fields[i].Type = reflect.MapOf(reflect.TypeFor[int](), field.Type.Elem())
		}
	}
	require.ErrorContains(t, checkLayout(reflect.StructOf(fields)), supportedVersions)
}
