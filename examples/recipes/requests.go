package recipes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// topUp serves "POST /accounts/{account}/top-ups", behind the service's authorization.
func topUp(store *deduplicator.Store) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		account, key := r.PathValue("account"), r.Header.Get("Idempotency-Key")
		cents, err := strconv.ParseInt(r.FormValue("cents"), 10, 64)
		if err != nil || cents <= 0 || key == "" {
			http.Error(w, "give an Idempotency-Key and a positive number of cents", http.StatusBadRequest)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), 30*time.Second)
		defer cancel()
		key = ordering.EntityParts(account, key) // Two clients can choose the same key.
		_, err = middleware.RunOnce(ctx, store, "top-up", key, fmt.Append(nil, cents), func(ctx context.Context) error {
			_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO top_ups VALUES ($1, $2)", account, cents)
			return err
		})
		switch {
		case err == nil: // A duplicate gets the same response.
			w.WriteHeader(http.StatusNoContent)
		case errors.Is(err, deduplicator.ErrConflict):
			http.Error(w, "the key was used for another amount", http.StatusUnprocessableEntity)
		case errors.Is(err, deduplicator.ErrUnavailable), ctx.Err() != nil:
			slog.Warn("Top-up has no known outcome", "error", err)
			http.Error(w, "try again with the same key", http.StatusServiceUnavailable)
		default:
			slog.Error("Top-up failed", "error", err)
			http.Error(w, "the top-up has failed", http.StatusInternalServerError)
		}
	}
}
