package extract

import (
	"errors"
	"math/big"
	"regexp"
)

// decimal bounds the digits and the exponent, so that a value such as 1e999999999 costs nothing.
var decimal = regexp.MustCompile(`^-?\d{1,40}(\.\d{1,40})?([eE][+-]?\d{1,3})?$`)

var (
	errNotWhole = errors.New("it is not a whole number")
	errRounded  = errors.New("it is a floating-point number of 2^53 or more, which may have lost digits: " +
		"the producer must send an integer or a string")
)

// parseDecimal parses a decimal number without rounding it.
func parseDecimal(text string) (*big.Rat, bool) {
	if !decimal.MatchString(text) {
		return nil, false
	}
	return new(big.Rat).SetString(text)
}

// WholeFloat returns the digits of a whole number in floating-point notation, such as 7.0 or 1.000001e+06.
func WholeFloat(text string) (string, error) {
	const float64Precision = 53
	number, ok := parseDecimal(text)
	switch {
	case !ok || !number.IsInt():
		return "", errNotWhole
	case number.Num().BitLen() > float64Precision:
		return "", errRounded
	}
	return number.Num().String(), nil
}
