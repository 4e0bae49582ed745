package routerbind

import (
	"iter"
	"reflect"
)

// maxLayers ends the search in a cycle of decorators or contexts.
const maxLayers = 256

// layers yields the struct behind outermost, and then each struct that inner finds within the previous one.
func layers[T any](outermost T, inner func(reflect.Value) reflect.Value) iter.Seq[reflect.Value] {
	return func(yield func(reflect.Value) bool) {
		current := concreteValue(reflect.ValueOf(outermost))
		for range maxLayers {
			if current.Kind() != reflect.Struct || !yield(current) {
				return
			}
			current = inner(current)
		}
	}
}

// decorated returns the first field of a decorator that implements the interface I, or the zero Value.
func decorated[I any](decorator reflect.Value) reflect.Value {
	for i := range decorator.NumField() {
		if inner := decorator.Field(i); inner.Type().Implements(reflect.TypeFor[I]()) {
			return concreteValue(inner)
		}
	}
	return reflect.Value{}
}

// nestedField follows a path of field names. It returns the zero Value if one of them is missing or nil.
func nestedField(value reflect.Value, path ...string) reflect.Value {
	for _, name := range path {
		if value.Kind() != reflect.Struct {
			return reflect.Value{}
		}
		declared, found := value.Type().FieldByName(name)
		if !found {
			return reflect.Value{}
		}
		next, err := value.FieldByIndexErr(declared.Index)
		if err != nil {
			return reflect.Value{}
		}
		value = concreteValue(next)
	}
	return value
}

func concreteValue(value reflect.Value) reflect.Value {
	for value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	return value
}

func isTrue(value reflect.Value) bool { return value.Kind() == reflect.Bool && value.Bool() }
