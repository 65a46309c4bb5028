-- Load this into each node's database before the node first starts. All databases must begin with the same rows.

CREATE TABLE accounts (id integer PRIMARY KEY, balance bigint NOT NULL);
INSERT INTO accounts SELECT generate_series(1, 10000), 100;

CREATE TABLE transfers (reference text, source integer, target integer, amount integer);

-- The database's position in the replicated log. It has one row.
CREATE TABLE progress (
    applied_seq bigint,  -- the last log entry that is known to be complete
    seq bigint,          -- the last transaction's entry,
    index integer,       -- its position in that entry,
    result text,         -- its result,
    gid text             -- and its name in pg_prepared_xacts, if it was prepared
);
INSERT INTO progress VALUES (0, 0, 0, '', NULL);

-- Move money and return 'ok', or change nothing and return the reason.
CREATE FUNCTION transfer(reference text, source integer, target integer, amount integer) RETURNS text AS $$
DECLARE
    funds bigint;
BEGIN
    IF (SELECT count(*) FROM (SELECT FROM accounts WHERE id IN (source, target) ORDER BY id FOR UPDATE) a) < 2 THEN
        RETURN 'a transfer needs two different accounts that exist';
    END IF;
    SELECT balance INTO funds FROM accounts WHERE id = source;
    IF funds < amount THEN
        RETURN format('account %s has only %s', source, funds);
    END IF;
    UPDATE accounts SET balance = balance - amount WHERE id = source;
    UPDATE accounts SET balance = balance + amount WHERE id = target;
    INSERT INTO transfers VALUES (reference, source, target, amount);
    RETURN 'ok';
END
$$ LANGUAGE plpgsql;
