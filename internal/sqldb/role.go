package sqldb

import "context"

// RoleKey is the key of a [RoleSwitcher] in a handler's context.
type RoleKey struct{}

// RoleSwitcher is a transaction in which a handler may have taken a role without access to this module's tables.
type RoleSwitcher interface {
	// AsStore calls do with the store's role, and gives the handler its own back.
	AsStore(ctx context.Context, do func() error) error
}

// AsStore calls do, which uses this module's tables from within a handler, or from anywhere else.
func AsStore(ctx context.Context, do func() error) error {
	if tx, ok := ctx.Value(RoleKey{}).(RoleSwitcher); ok {
		return tx.AsStore(ctx, do)
	}
	return do()
}
