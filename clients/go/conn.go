package atone

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
)

// Connector wraps a driver's connector, so that its statements join the global transaction of their context.
func Connector(base driver.Connector) driver.Connector {
	return connector{base}
}

type connector struct{ driver.Connector }

// namedConnector serves a driver that has no connector of its own.
type namedConnector struct {
	base       driver.Driver
	dataSource string
}

func (c namedConnector) Connect(context.Context) (driver.Conn, error) {
	return c.base.Open(c.dataSource)
}
func (c namedConnector) Driver() driver.Driver { return c.base }

// baseConn is what pgx, pq and go-sql-driver/mysql all offer.
type baseConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
	driver.Pinger
}

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	opened, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	base, ok := opened.(baseConn)
	if !ok {
		return nil, errors.Join(fmt.Errorf("atone: %T does not take contexts", opened), opened.Close())
	}
	return &conn{baseConn: base}, nil
}

// conn joins a local transaction once, so that texts stay the same and drivers' caches keep working. An autocommit
// statement gets a tag instead.
type conn struct {
	baseConn
	// It is known to lead to Atone. A database would ignore the tags, and nothing would be undone.
	isVerified bool
	local      *transaction
}

// transaction is an open local transaction.
type transaction struct {
	driver.Tx
	conn        *conn
	joined      *scope
	uncommitted int64
	// The scope in which it began, and another one whose outerWriters counts it.
	begunIn, countedIn *scope
	// The server may have ended it, so that further statements need tags.
	mayHaveEnded bool
	// It began with a context from Detached, so its statements need none.
	isDetached bool
}

func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	tx, err := c.baseConn.BeginTx(ctx, options)
	if err != nil {
		return nil, err
	}
	// Its statements may come without a context.
	chosen, isChosen := lookUp(ctx)
	c.local = &transaction{Tx: tx, conn: c, begunIn: current(ctx), isDetached: isChosen && chosen == nil}
	if s := current(ctx); s != nil {
		if err := c.join(ctx, s); err != nil {
			return nil, errors.Join(err, c.local.Rollback())
		}
	}
	return c.local, nil
}

func (t *transaction) end() {
	t.conn.local = nil
	if t.countedIn != nil {
		t.countedIn.outerWriters.Add(-1)
	}
}

func (t *transaction) Commit() error {
	t.end()
	err := t.Tx.Commit()
	t.joined.observe(err)
	return err
}

func (t *transaction) Rollback() error {
	t.end()
	if t.joined != nil {
		t.joined.writes.Add(-t.uncommitted)
	}
	return t.Tx.Rollback()
}

// call runs one of Atone's functions. Without parameters, no driver prepares or caches the text.
func (c *conn) call(ctx context.Context, call string) error {
	_, err := c.baseConn.ExecContext(ctx, "SELECT "+call, nil)
	c.isVerified = c.isVerified || err == nil
	return explain(err)
}

func (c *conn) join(ctx context.Context, s *scope) error {
	err := c.call(ctx, "atone_join_local('"+s.xid+"')")
	if err == nil {
		c.local.joined = s
	}
	return err
}

// leave frees a local transaction that has only read in a block that has committed.
func (c *conn) leave(ctx context.Context) error {
	local := c.local
	if local == nil || local.joined == nil || !local.joined.isCommitted.Load() || local.uncommitted > 0 {
		return nil
	}
	err := c.call(ctx, "atone_leave()")
	if err == nil {
		local.joined = nil
	}
	return err
}

// scopeOf returns the scope of a statement, or nil.
func (c *conn) scopeOf(ctx context.Context) *scope {
	if s := current(ctx); s != nil || c.local == nil {
		return s
	}
	return c.local.joined
}

// textFor returns the text to send for a statement.
func (c *conn) textFor(s *scope, text string) string {
	if s == nil {
		return text
	}
	switch kindOf(text) {
	case kindRead, kindWrite:
		if c.local != nil && !c.local.mayHaveEnded {
			return text
		}
		return tagged(text, s.xid)
	case kindMixed:
		return tagged(text, s.xid)
	}
	return text
}

// run sends a statement within its global transaction.
func run[T any](ctx context.Context, c *conn, text string, send func(text string) (T, error)) (result T, err error) {
	if err = c.leave(ctx); err != nil {
		return result, err
	}
	s, local := c.scopeOf(ctx), c.local
	if s == nil && (local == nil || !local.isDetached) {
		if err = RequireContext(ctx, text); err != nil {
			return result, err
		}
	}
	if s == nil && local == nil {
		return send(text)
	}
	found, sent := kindOf(text), c.textFor(s, text)
	isData := found == kindRead || found == kindWrite
	if sent != text && !c.isVerified {
		err = c.call(ctx, "atone_xid()")
	} else if sent == text && s != nil && isData && local.joined != s {
		err = c.join(ctx, s)
	}
	if err != nil {
		return result, err
	}
	if s != nil && (found == kindWrite || found == kindMixed) {
		s.writes.Add(1)
		if sent == text {
			local.uncommitted++
		}
		if local != nil && local.begunIn != s && local.countedIn == nil {
			local.countedIn = s
			s.outerWriters.Add(1)
		}
	}
	result, err = send(sent)
	if local != nil && !isData && found != kindSetting {
		local.mayHaveEnded, local.uncommitted = true, 0
	} else if local != nil && err != nil && !errors.Is(err, driver.ErrSkip) {
		local.mayHaveEnded = true
	}
	s.observe(err)
	return result, err
}

func (c *conn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	return run(ctx, c, text, func(text string) (driver.Result, error) { return c.baseConn.ExecContext(ctx, text, args) })
}

func (c *conn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	return run(ctx, c, text, func(text string) (driver.Rows, error) { return c.baseConn.QueryContext(ctx, text, args) })
}

func (c *conn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.baseConn.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

func (c *conn) ResetSession(ctx context.Context) error {
	if resetter, ok := c.baseConn.(driver.SessionResetter); ok {
		return resetter.ResetSession(ctx)
	}
	return nil
}

func (c *conn) IsValid() bool {
	validator, ok := c.baseConn.(driver.Validator)
	return !ok || validator.IsValid()
}

// Unwrap returns the driver's connection, for [database/sql.Conn.Raw]. Its statements get no tags.
func (c *conn) Unwrap() driver.Conn { return c.baseConn }
