-- SPDX-License-Identifier: Apache-2.0
--
-- One table serves all kinds of entities. Each write gets a random version. A counter in the row would
-- begin again after a delete, and an old entity could then overwrite the new row. A sequence would repeat
-- its numbers after you restore a backup.
CREATE TABLE entities (
    kind    text  NOT NULL,
    key     bytea NOT NULL,
    version uuid  NOT NULL DEFAULT gen_random_uuid(),
    state   bytea NOT NULL,
    PRIMARY KEY (kind, key)
);

-- Give the entities a role of their own, with a time limit. Without one, the server continues an abandoned
-- query that waits for a lock. Do not use SET on the connection instead: behind PgBouncer in transaction
-- mode, other clients inherit it.
ALTER ROLE shop SET statement_timeout = '5s';
