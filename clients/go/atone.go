// Package atone gives database/sql, and so GORM, sqlc and sqlx, global transactions through the Atone proxy.
//
// A transaction travels in a [context.Context]. A write that a block sends without that context is refused.
package atone

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"
)

const (
	defaultTimeout = 60 * time.Second
	maxBackoff     = 100 * time.Millisecond
	decisionPool   = 10
)

// Client is a pool whose statements join the global transaction of their context. It also begins and decides those.
type Client struct {
	// DB is the application's pool.
	DB *sql.DB
	// It has a pool of its own: sessions that wait for a transaction's locks may hold all of the application's.
	control control
	// The places of SetMaxConcurrency, or nil.
	turns chan struct{}
}

// Open is like [sql.Open]. The data source must lead to the proxy.
func Open(driverName, dataSource string) (*Client, error) {
	plain, err := sql.Open(driverName, dataSource)
	if err != nil {
		return nil, err
	}
	defer plain.Close()
	opener, ok := plain.Driver().(driver.DriverContext)
	if !ok {
		return New(namedConnector{plain.Driver(), dataSource}), nil
	}
	connector, err := opener.OpenConnector(dataSource)
	if err != nil {
		return nil, err
	}
	return New(connector), nil
}

// New is like [sql.OpenDB]. The connector must lead to the proxy.
func New(connector driver.Connector) *Client {
	client := &Client{DB: sql.OpenDB(Connector(connector)), control: control{db: sql.OpenDB(connector)}}
	client.control.db.SetMaxOpenConns(decisionPool)
	client.control.db.SetMaxIdleConns(decisionPool)
	client.control.owner.db = sql.OpenDB(sharedConnector{connector})
	return client
}

// SetOwnership chooses whether Atone rolls back the client's open transactions when this process ends. It is on by
// default, and takes one further connection. Call it before the first transaction.
func (c *Client) SetOwnership(isOn bool) {
	c.control.owner.isOff = !isOn
}

// SetMaxConcurrency limits how many global transactions run at once. Keep it below the smallest pool that they use.
// Zero means no limit. Call it before the first transaction.
func (c *Client) SetMaxConcurrency(limit int) {
	c.turns = nil
	if limit > 0 {
		c.turns = make(chan struct{}, limit)
	}
}

// DecideWith makes the client begin and decide through this pool, which it then owns. Behind PgBouncer, give it one that
// leads straight to the proxy. Call it before the first transaction.
//
// The owner's connection comes from this pool too, so a limit on its open connections is raised by one.
func (c *Client) DecideWith(db *sql.DB) error {
	err := errors.Join(c.control.owner.db.Close(), c.control.db.Close())
	if limit := db.Stats().MaxOpenConnections; limit > 0 {
		db.SetMaxOpenConns(limit + 1)
	}
	c.control.db = db
	c.control.owner.db = db
	return err
}

// Close closes the client's pools, and the owner's connection.
func (c *Client) Close() error {
	return errors.Join(c.DB.Close(), c.control.owner.close(), c.control.db.Close())
}

// Options describe a new global transaction.
type Options struct {
	// Name is what operators see.
	Name string
	// Timeout is at most 10 minutes. The default is 60 s.
	Timeout time.Duration
	// Retries is how often the work runs again after a deadlock, a lock timeout, or a read of a change that
	// was then rolled back.
	Retries int
}

// Transaction runs the work in the context's global transaction, or else in a new one. That commits if the work
// returns nil, and rolls back on an error or a panic. A commit that fails returns [ErrRolledBack] or an
// [OutcomeUnknownError].
func (c *Client) Transaction(ctx context.Context, options Options, work func(context.Context) error) error {
	if outer := current(ctx); outer != nil {
		return nested(ctx, outer, work)
	}
	if missed := missedScope(ctx); missed != nil {
		if err := missed.notCovered(errBlockWithoutContext); err != nil {
			return err
		}
	}
	options.Timeout = cmp.Or(options.Timeout, defaultTimeout)
	for attempt := 0; ; attempt++ {
		s, mayRepeat, err := c.attempt(ctx, options, work)
		if err == nil {
			if s.writes.Load() == 0 {
				warnOnce(fmt.Sprintf("atone: the global transaction %q committed without a write that Atone saw", options.Name))
			}
			s.committed()
			return nil
		}
		if !mayRepeat || attempt >= options.Retries {
			return err
		}
		time.Sleep(rand.N(maxBackoff * time.Duration(attempt+1)))
	}
}

// attempt waits for a turn, runs the work in a new transaction, and decides that.
func (c *Client) attempt(ctx context.Context, options Options, work func(context.Context) error) (*scope, bool, error) {
	if c.turns != nil {
		select {
		case c.turns <- struct{}{}:
			defer func() { <-c.turns }()
		case <-ctx.Done():
			return nil, false, ctx.Err()
		case <-time.After(options.Timeout):
			return nil, false, errNoTurn
		}
	}
	ownerID := c.control.owner.acquire(ctx)
	if ownerID != "" {
		defer c.control.owner.release()
	}
	xid, err := c.control.create(ctx, options.Name, options.Timeout, ownerID)
	if err != nil {
		return nil, false, fmt.Errorf("atone: cannot begin a global transaction: %w", err)
	}
	s, err := newScope(xid, true)
	if err != nil {
		return nil, false, err
	}
	isUndone, err := c.run(ctx, s, work)
	return s, isUndone && s.hasConflict.Load(), err
}

func (c *Client) run(ctx context.Context, s *scope, work func(context.Context) error) (isUndone bool, err error) {
	mayHaveCommitted := false
	defer func() {
		s.isRolledBack.Store(!s.isCommitted.Load())
		s.hasEnded.Store(true)
		isUndone = !mayHaveCommitted && c.control.rollback(s.xid)
	}()
	defer s.watch()()
	if err = work(enter(ctx, s)); err != nil {
		// An error may also come while rows are read.
		s.observe(err)
		return false, err
	}
	if obstacle := s.obstacle(); obstacle != nil {
		return false, fmt.Errorf("%w: %w", ErrRolledBack, obstacle)
	}
	if s.outerWriters.Load() > 0 {
		return false, fmt.Errorf("%w: %w", ErrRolledBack, errStillOpen)
	}
	s.hasEnded.Store(true)
	err = c.control.commit(s)
	s.isCommitted.Store(err == nil)
	mayHaveCommitted = !errors.Is(err, ErrRolledBack)
	return false, err
}

func nested(ctx context.Context, s *scope, work func(context.Context) error) error {
	defer s.watch()()
	before, err := s.writes.Load(), errors.New("it has panicked")
	defer func() {
		if s.observe(err); err != nil && s.writes.Load() > before {
			failure := fmt.Errorf("a nested block has failed after it had written: %w", err)
			s.failure.Store(&failure)
		}
	}()
	err = work(ctx)
	return err
}
