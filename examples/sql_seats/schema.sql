-- The application's existing table. This file is valid in SQLite, PostgreSQL and MariaDB.

CREATE TABLE seats (seat INTEGER PRIMARY KEY, price INTEGER NOT NULL, holder VARCHAR(200));
INSERT INTO seats VALUES (1, 30, NULL), (2, 30, NULL), (3, 20, NULL), (4, 20, NULL), (5, 20, 'eve');
