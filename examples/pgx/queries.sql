-- name: InsertOrder :exec
INSERT INTO orders (id, product, status) VALUES ($1, $2, 'placed');

-- name: GetStatus :one
SELECT status FROM orders WHERE id = $1;

-- name: SetStatus :exec
UPDATE orders SET status = $2 WHERE id = $1;

-- name: TakeStock :execrows
UPDATE stock SET quantity = quantity - 1 WHERE product = $1 AND quantity > 0;
