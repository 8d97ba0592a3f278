package millpond

import (
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
)

// Go encodes the float 2 as "2", and Python as "2.0". But a Go float often stands for a Python int, since
// json.Unmarshal gives no other numbers. The task's schema says which it is.

// doubtfulNumber is a whole Go float for which the schema does not say. No key is made from it.
type doubtfulNumber string

// withFloats respells the numbers in the decoded arguments that are whole floats in the Go value.
func (t taskInfo) withFloats(given map[string]any, arguments any) map[string]any {
	if arguments == nil {
		return given
	}
	// Only the encoder knows where in the JSON a Go value goes. So it encodes a copy with marked floats.
	marked, err := encodeJSON(withMarkedFloats(reflect.ValueOf(arguments)).Interface())
	if err != nil {
		return given
	}
	var root *schema
	if len(t.Schemas) > 0 {
		root = t.Schemas[0].root
	}
	respellFloats(given, decodeValue(marked), root, root)
	return given
}

// respellFloats goes through a decoded value and its marked copy. s is the value's part of the schema root.
func respellFloats(value, marked any, s, root *schema) any {
	switch value := value.(type) {
	case json.Number:
		if isWholeFloat := typeOf(value) == "integer" && typeOf(marked) == "number"; isWholeFloat {
			return wholeFloat(value, s, root)
		}
	case []any:
		markedItems, _ := marked.([]any)
		for index := range min(len(value), len(markedItems)) {
			var ofItem *schema
			if s != nil {
				ofItem = s.ofItem(index)
			}
			value[index] = respellFloats(value[index], markedItems[index], ofItem, root)
		}
	case map[string]any:
		markedFields, _ := marked.(map[string]any)
		for name := range value {
			var ofField *schema
			if s != nil {
				ofField = s.ofField(name, root.Definitions)
			}
			value[name] = respellFloats(value[name], markedFields[name], ofField, root)
		}
	}
	return value
}

func wholeFloat(number json.Number, s, root *schema) any {
	switch {
	case root == nil:
		return doubtfulNumber(number)
	case s == nil || len(s.Type) == 0 || slices.Contains(s.Type, "integer"): // the worker gets an int
		return number
	case slices.Contains(s.Type, "string"): // a Pydantic model declares the same for int and for float
		return doubtfulNumber(number)
	}
	return number + ".0"
}

// withMarkedFloats returns a copy with 0.5 for each float. A value that encodes itself stays as it is. The
// original has been encoded, so only fields that JSON skips can have cycles.
func withMarkedFloats(value reflect.Value) reflect.Value {
	copied := reflect.New(value.Type()).Elem()
	copied.Set(value)
	markFloats(copied)
	return copied
}

// markFloats changes a value that is a shallow copy, and copies whatever it shares with the original.
func markFloats(value reflect.Value) {
	pointer := reflect.PointerTo(value.Type())
	if pointer.Implements(jsonMarshaler) || pointer.Implements(textMarshaler) {
		return
	}
	if value.Kind() == reflect.Struct { // the fields of an embedded one can be set even if it cannot
		for index := range value.NumField() {
			field := value.Type().Field(index)
			if (field.IsExported() || field.Anonymous) && field.Tag.Get("json") != "-" {
				markFloats(value.Field(index))
			}
		}
		return
	}
	if !value.CanSet() || (value.IsZero() && !value.CanFloat() && value.Kind() != reflect.Array) {
		return
	}
	switch value.Kind() {
	case reflect.Float32, reflect.Float64:
		value.SetFloat(0.5)
	case reflect.Interface:
		value.Set(withMarkedFloats(value.Elem()))
	case reflect.Pointer:
		value.Set(withMarkedFloats(value.Elem()).Addr())
	case reflect.Map:
		copied := reflect.MakeMapWithSize(value.Type(), value.Len())
		for key, item := range value.Seq2() {
			copied.SetMapIndex(key, withMarkedFloats(item))
		}
		value.Set(copied)
	case reflect.Slice:
		if value.Type().Elem().Kind() == reflect.Uint8 {
			return
		}
		value.Set(reflect.AppendSlice(reflect.MakeSlice(value.Type(), 0, value.Len()), value))
		fallthrough
	case reflect.Array:
		for index := range value.Len() {
			markFloats(value.Index(index))
		}
	}
}

var (
	jsonMarshaler = reflect.TypeFor[json.Marshaler]()
	textMarshaler = reflect.TypeFor[encoding.TextMarshaler]()
)
