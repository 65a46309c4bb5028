"""InnoDB updates a FULLTEXT index only at COMMIT, so payloads must not share a transaction if a table has one."""

from twisted.internet.threads import deferToThread

from tests.polling import until
from tests.sql.servers import run
from tests.sql.support import for_dialects, statements
from tests.sql.test_groups import GroupCase, Grouped, sale
from txvbcast.sql import mariadb

POSTS = "CREATE TABLE posts (id INT PRIMARY KEY, body TEXT, hidden INT NOT NULL DEFAULT 0)"
ADD_INDEX, DROP_INDEX = "ALTER TABLE posts ADD FULLTEXT words (body)", "ALTER TABLE posts DROP INDEX words"


class Forum(Grouped):
    tables = ("seats", "posts")


@for_dialects(globals(), "mariadb")
class Fulltext(GroupCase):
    def setUp(self):
        super().setUp()
        self.patch(mariadb, "VOTE_CHECK_INTERVAL_S", 10**6)

    def post_and_hide(self, number=1):
        """Return two transactions, of which the second finds the row of the first only after its COMMIT."""
        post = f"INSERT INTO posts (id, body) VALUES ({number}, 'product{number}')"
        hide = f"UPDATE posts SET hidden = 1 WHERE MATCH (body) AGAINST ('product{number}' IN BOOLEAN MODE)"
        return [self.tx(statements(post)), self.tx(statements(hide))]

    def assert_warned_once(self):
        (line,) = self.logged
        self.assertRegex(line, "one transaction at a time .* a FULLTEXT index on the table 'posts'")

    def assert_hidden(self, database, count=1):
        self.assertEqual(database.query("SELECT hidden FROM posts"), [(1,)] * count)
        self.assert_warned_once()

    async def test_backlog_is_committed_singly_with_one_warning(self):
        manager = await self.start(database := self.seats(POSTS, ADD_INDEX), Forum)
        await self.commit(manager, [*self.post_and_hide(1), *self.post_and_hide(2)])
        self.assert_hidden(database, 2)
        self.assertEqual(self.stores, 4)

    async def test_votes_share_no_transaction(self):
        manager, txs = await self.start(database := self.seats(POSTS, ADD_INDEX), Forum), self.post_and_hide()
        self.assertEqual((await self.vote(manager, txs), self.begins), ([True] * 2, 2))
        await self.commit(manager, txs)
        self.assert_hidden(database)

    async def test_documented_privileges_show_the_index(self):
        database = self.seats(POSTS, ADD_INDEX, "CREATE USER forum@localhost")
        database.query(f"GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, TRIGGER ON {database.name}.* TO forum@localhost")
        manager, starting = self.launch(self.server.url_of(database.name, "forum"), Forum)
        await starting
        await self.commit(manager, self.post_and_hide())
        self.assert_hidden(database)

    async def test_index_that_is_added_between_groups_is_noticed_at_once(self):
        manager = await self.start(database := self.seats(POSTS), Forum)
        await self.commit(manager, self.sales(2))
        database.query(ADD_INDEX)
        await self.commit(manager, self.post_and_hide())
        self.assert_hidden(database)

    async def test_shared_votes_are_repeated_if_the_index_is_added_after_the_first(self):
        manager, txs = await self.start(database := self.seats(POSTS), Forum), [*self.sales(1), *self.post_and_hide()]
        await self.vote(manager, txs[:1])
        database.query(ADD_INDEX)  # the open transaction has not used this table
        self.assertEqual((await self.vote(manager, txs[1:]), self.begins), ([True] * 2, 0))
        await self.commit(manager, txs)
        self.assert_hidden(database)

    async def test_index_is_noticed_while_its_drop_waits_for_the_group(self):
        manager, txs = await self.start(database := self.seats(POSTS), Forum), [*self.sales(1), *self.post_and_hide()]
        await self.vote(manager, txs[:1])
        database.query(ADD_INDEX)
        await self.vote(manager, txs[1:])
        dropping = deferToThread(database.query, DROP_INDEX)
        waiting = "SELECT 1 FROM information_schema.processlist WHERE state = 'Waiting for table metadata lock'"
        await until(lambda: database.query(waiting))
        manager.txvbcast_groups.following = txs[1:]
        await manager.commit(txs[0])
        await dropping
        self.assertEqual(database.query("SELECT * FROM posts"), [])
        self.assert_warned_once()

    async def test_commits_stay_single_until_a_restart_after_the_index_is_dropped(self):
        manager, txs = await self.start(database := self.seats(POSTS, ADD_INDEX), Forum), self.sales(6)
        await self.commit(manager, txs[:2])
        database.query(DROP_INDEX)
        await self.commit(manager, txs[2:4])
        self.assertEqual(self.stores, 4)
        await manager.stop()
        await self.commit(await self.start(database, Forum), txs[4:])
        self.assertEqual(self.stores, 5)
        self.assert_warned_once()

    async def test_single_transactions_look_for_the_index_only_at_intervals(self):
        manager = await self.start(database := self.seats(POSTS), Forum)
        await self.submit(manager, sale("a"))
        database.query(ADD_INDEX)
        await self.submit(manager, sale("b"))
        self.assertEqual(self.logged, [])
        self.patch(mariadb, "VOTE_CHECK_INTERVAL_S", 0)
        await self.submit(manager, sale("c"))
        self.assert_warned_once()

    async def test_index_of_an_unlisted_table_prevents_no_group(self):
        self.seats(POSTS, ADD_INDEX)  # in another database
        database = self.seats(POSTS, "CREATE TABLE Posts (body TEXT, FULLTEXT (body))")
        await self.commit(await self.start(database, Forum), self.sales(3))
        self.assertEqual((self.stores, self.logged), (1, []))

    async def test_lock_on_an_unused_table_fails_no_vote_and_prevents_no_group(self):
        manager, txs = await self.start(database := self.seats(POSTS), Forum), self.sales(3)
        run(self.connect(database), "LOCK TABLES posts WRITE")
        self.assertEqual(await self.vote(manager, txs), [True] * 3)
        await self.commit(manager, txs)
        self.assertEqual((self.stores, self.logged, manager.context.outages), (1, [], []))
