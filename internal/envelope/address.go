package envelope

import "context"

type addressKey struct{}

// WithAddress returns a subscription's context with the address of its broker. The address is only compared, to tell
// two clusters apart whose topics and consumer groups have the same names. It must not contain credentials.
func WithAddress(ctx context.Context, address string) context.Context {
	return context.WithValue(ctx, addressKey{}, address)
}

// AddressFrom returns what [WithAddress] has set, or "".
func AddressFrom(ctx context.Context) string {
	address, _ := ctx.Value(addressKey{}).(string)
	return address
}
