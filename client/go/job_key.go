package millpond

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A job is unique, is debounced or takes turns by a digest of some of its arguments. The digest is that of
// their JSON as the SDK spells it, in key_of of _jobs/call.py. So this file must spell the same bytes.

const allArguments = "*" // the template that stands for all arguments of a call

var templateField = regexp.MustCompile(`\{\{|\}\}|\{([^{}:]+):?\}`)

// uniqueKeys returns the key of a call under the task's name, and under each of its aliases.
func (t taskInfo) uniqueKeys(template string, arguments any, encoded []byte) (string, []string, error) {
	values := t.withDefaults(t.withFloats(decodeObject(encoded), arguments))
	var keys []string
	for _, name := range append([]string{t.Name}, t.Aliases...) {
		key, err := keyOf(name, template, values)
		if err != nil {
			return "", nil, errorf(ErrInvalidArguments, "task %s gets no key", t.Name).because(err)
		}
		keys = append(keys, key)
	}
	return keys[0], keys[1:], nil
}

// fairKey returns the digest by which a job takes turns. Equal values give the same one in all tasks.
func fairKey(template string, values map[string]any) (string, error) {
	key, err := keyOf("millpond-fair", template, values)
	if err != nil {
		return "", errorf(ErrInvalidArguments, "the job cannot take turns").because(err)
	}
	return key[:16], nil
}

// keyOf returns the digest of a name, and of the values that a template such as "{order.customer}" names.
func keyOf(name, template string, values map[string]any) (string, error) {
	parts := []any{name}
	if template == allArguments {
		parts = append(parts, values)
	}
	for _, field := range templateField.FindAllStringSubmatch(template, -1) {
		if field[1] == "" {
			continue // an escaped brace
		}
		value, err := valueAt(field[1], template, values)
		if err != nil {
			return "", err
		}
		parts = append(parts, value)
	}
	return digestOfParts(parts)
}

// pauseLabelMax is how many characters of an order value are stored to show that it is paused.
const pauseLabelMax = 1000

// orderKey returns the digest of a template with its values filled in, as order_of in _jobs/call.py does.
func orderKey(template string, values map[string]any) (string, error) {
	value, err := orderValue(template, values)
	if err != nil {
		return "", err
	}
	return digestOfParts([]any{value})
}

// pauseLabel returns a call's pause_label, as pause_label_of in _jobs/call.py does.
func pauseLabel(template string, values map[string]any) (*string, error) {
	value, err := orderValue(template, values)
	if characters := []rune(value); len(characters) > pauseLabelMax {
		value = string(characters[:pauseLabelMax])
	}
	return &value, err
}

// orderValue returns a template with its values filled in.
func orderValue(template string, values map[string]any) (string, error) {
	var text bytes.Buffer
	end := 0
	for _, at := range templateField.FindAllStringSubmatchIndex(template, -1) {
		text.WriteString(template[end:at[0]])
		end = at[1]
		if at[2] < 0 { // an escaped brace
			text.WriteByte(template[at[0]])
			continue
		}
		value, err := valueAt(template[at[2]:at[3]], template, values)
		if err != nil {
			return "", err
		}
		if plain, isString := value.(string); isString {
			text.WriteString(plain)
		} else if err := spell(&text, withoutWholeFloats(value)); err != nil {
			return "", err
		}
	}
	return text.String() + template[end:], nil
}

// withoutWholeFloats turns each number such as 2.0 into an integer, so that both are one order value.
func withoutWholeFloats(value any) any {
	switch value := value.(type) {
	case json.Number:
		number, err := value.Float64()
		if err == nil && number == math.Trunc(number) && strings.ContainsAny(string(value), ".eE") {
			return json.Number(strconv.FormatFloat(number, 'f', 0, 64))
		}
	case []any:
		for index, item := range value {
			value[index] = withoutWholeFloats(item)
		}
	case map[string]any:
		for name, item := range value {
			value[name] = withoutWholeFloats(item)
		}
	}
	return value
}

// valueAt returns the value that a field of a template, such as "order.customer", names.
func valueAt(field, template string, values map[string]any) (any, error) {
	var value any = values
	for name := range strings.SplitSeq(field, ".") {
		object, _ := value.(map[string]any)
		var has bool
		if value, has = object[name]; !has {
			return nil, fmt.Errorf("the arguments lack %q of the template %q", field, template)
		}
	}
	return value, nil
}

func digestOfParts(parts []any) (string, error) {
	var spelled bytes.Buffer
	if err := spell(&spelled, parts); err != nil {
		return "", err
	}
	return hex.EncodeToString(digest(16, spelled.Bytes())), nil
}

// withDefaults adds the values of the parameters that are not given.
func (t taskInfo) withDefaults(given map[string]any) map[string]any {
	for _, parameter := range t.Parameters {
		if _, isGiven := given[parameter.Name]; !isGiven {
			given[parameter.Name] = decodeValue(parameter.Default)
		}
	}
	return given
}

// decodeValue decodes valid JSON, and keeps the spelling of its numbers. No JSON at all is nil.
func decodeValue(encoded []byte) (value any) {
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.UseNumber()
	_ = decoder.Decode(&value)
	return value
}

// decodeObject is decodeValue for JSON that is known to be an object.
func decodeObject(encoded []byte) map[string]any { return decodeValue(encoded).(map[string]any) }

// spell writes a decoded value without spaces, and with the fields of objects in order.
func spell(out *bytes.Buffer, value any) error {
	switch value := value.(type) {
	case nil:
		out.WriteString("null")
	case bool:
		out.WriteString(strconv.FormatBool(value))
	case string:
		spellString(out, value)
	case json.Number:
		return spellNumber(out, value)
	case doubtfulNumber:
		const advice = `pass an integer for an int, and json.Number("%[1]s.0") for a float`
		return fmt.Errorf("its workers do not declare whether %[1]s is an int or a float: "+advice, value)
	case []any:
		out.WriteByte('[')
		for index, item := range value {
			if index > 0 {
				out.WriteByte(',')
			}
			if err := spell(out, item); err != nil {
				return err
			}
		}
		out.WriteByte(']')
	case map[string]any:
		out.WriteByte('{')
		for index, name := range slices.Sorted(maps.Keys(value)) {
			if index > 0 {
				out.WriteByte(',')
			}
			spellString(out, name)
			out.WriteByte(':')
			if err := spell(out, value[name]); err != nil {
				return err
			}
		}
		out.WriteByte('}')
	}
	return nil
}

var shortEscapes = map[rune]string{
	'"': `\"`, '\\': `\\`, '\b': `\b`, '\f': `\f`, '\n': `\n`, '\r': `\r`, '\t': `\t`,
}

// spellString escapes only what JSON requires. Go's encoder also escapes U+2028 and U+2029.
func spellString(out *bytes.Buffer, text string) {
	out.WriteByte('"')
	for _, r := range text {
		switch {
		case r >= ' ' && r != '"' && r != '\\':
			out.WriteRune(r)
		case shortEscapes[r] != "":
			out.WriteString(shortEscapes[r])
		default:
			fmt.Fprintf(out, `\u%04x`, r)
		}
	}
	out.WriteByte('"')
}

// spellNumber writes an integer as it is, and a float with its fewest digits: 2.0, 0.00001, 1e-6, 1e16.
func spellNumber(out *bytes.Buffer, number json.Number) error {
	if number == "-0" {
		number = "0"
	}
	if typeOf(number) == "integer" {
		out.WriteString(string(number))
		return nil
	}
	value, err := number.Float64()
	if err != nil {
		return fmt.Errorf("the number %.50s is out of range", number)
	}
	digits, power, _ := strings.Cut(strconv.FormatFloat(value, 'e', -1, 64), "e")
	if exponent := must(strconv.Atoi(power)); exponent < -5 || exponent > 15 {
		fmt.Fprintf(out, "%se%d", digits, exponent)
		return nil
	}
	out.WriteString(strconv.FormatFloat(value, 'f', -1, 64))
	if value == math.Trunc(value) {
		out.WriteString(".0")
	}
	return nil
}
