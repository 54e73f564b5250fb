package atone

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	repeatFor   = 10 * time.Second
	repeatPause = 250 * time.Millisecond
	// Atone answers a decision within 15 s, and then waits up to 10 s for an undo.
	decisionTimeout = 30 * time.Second
)

// control begins and decides global transactions, with Atone's SQL functions.
type control struct {
	db *sql.DB
	// The server's version, which tells how parameters are written.
	version atomic.Pointer[string]
	owner   owner
}

// create begins a transaction. It has no owner if the id is empty.
func (c *control) create(ctx context.Context, name string, timeout time.Duration, ownerID string) (string, error) {
	milliseconds := strconv.FormatInt(timeout.Milliseconds(), 10)
	options := "strict"
	if ownerID != "" {
		options += ",owner=" + ownerID
	}
	return c.call(ctx, "atone_create", name, milliseconds, options)
}

func (c *control) commit(s *scope) error {
	_, err := c.decide("atone_commit", s.xid)
	s.observe(err)
	switch {
	case err == nil:
		return nil
	case hasCode(err, refused):
		return fmt.Errorf("%w: %w", ErrRolledBack, err)
	}
	return &OutcomeUnknownError{Xid: s.xid, Err: err}
}

// rollback reports whether everything is undone. If Atone cannot be reached, the timeout undoes it.
func (c *control) rollback(xid string) bool {
	status, err := c.decide("atone_rollback", xid)
	if err != nil {
		// The message may contain the xid.
		slog.Warn("atone: a global rollback failed", "code", code(err))
	}
	return status == "rolled_back"
}

// decide repeats a decision until there is an answer. Both are idempotent. A cancelled request is still decided.
func (c *control) decide(function, xid string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), decisionTimeout)
	defer cancel()
	for start := time.Now(); ; time.Sleep(repeatPause) {
		status, err := c.call(ctx, function, xid)
		if err == nil || errors.Is(err, ErrNotAtone) || hasCode(err, refused) || time.Since(start) > repeatFor {
			return status, err
		}
	}
}

func (c *control) call(ctx context.Context, function string, args ...any) (result string, err error) {
	// The pool of DecideWith may be one of this package's.
	ctx = Detached(ctx)
	if c.version.Load() == nil {
		var version string
		if err := c.db.QueryRowContext(ctx, "SELECT version()").Scan(&version); err != nil {
			return "", err
		}
		c.version.Store(&version)
	}
	marks := make([]string, len(args))
	for at := range marks {
		marks[at] = "?"
		if strings.HasPrefix(*c.version.Load(), "PostgreSQL") {
			marks[at] = "$" + strconv.Itoa(at+1)
		}
	}
	err = c.db.QueryRowContext(ctx, "SELECT "+function+"("+strings.Join(marks, ", ")+")", args...).Scan(&result)
	return result, explain(err)
}
