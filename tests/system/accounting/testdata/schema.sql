-- The service's own tables. Failures arise here, so that the handlers which the manual prints can fail too.
CREATE TABLE effects (place serial, event int NOT NULL);
CREATE TABLE faults (event int PRIMARY KEY, fault text NOT NULL);

CREATE FUNCTION take_effect(id int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    planned text := (SELECT fault FROM faults WHERE event = id);
BEGIN
    INSERT INTO effects (event) VALUES (id);
    IF planned = 'flaky' THEN
        IF nextval('attempts_' || id) > 1 THEN -- A sequence survives the rollback.
            RETURN;
        END IF;
    END IF;
    IF planned IS NOT NULL THEN
        RAISE EXCEPTION '%', planned;
    END IF;
END $$;

-- The README's handler takes a message's payload for a status.
CREATE TABLE orders (id text PRIMARY KEY, status text);
CREATE FUNCTION changed() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM take_effect((NEW.status::json->>'Event')::int);
    RETURN NEW;
END $$;
CREATE TRIGGER changed BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION changed();

-- The handler of Batch takes a message's payload for a product.
CREATE TABLE stock (product text PRIMARY KEY, quantity int DEFAULT 0);
CREATE FUNCTION sold() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM take_effect((NEW.product::json->>'Event')::int) FROM generate_series(1, OLD.quantity - NEW.quantity);
    RETURN NEW;
END $$;
CREATE TRIGGER sold BEFORE UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION sold();

-- The read model gets an event's id as its amount.
CREATE TABLE balances_v1 (account text PRIMARY KEY, cents int);
CREATE FUNCTION deposited() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM take_effect(NEW.cents);
    RETURN NEW;
END $$;
CREATE TRIGGER deposited BEFORE INSERT ON balances_v1 FOR EACH ROW EXECUTE FUNCTION deposited();
