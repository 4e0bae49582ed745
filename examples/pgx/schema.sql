CREATE TABLE orders (id text PRIMARY KEY, product text NOT NULL, status text NOT NULL);
CREATE TABLE stock (product text PRIMARY KEY, quantity int NOT NULL);

INSERT INTO stock VALUES ('apple', 10);
