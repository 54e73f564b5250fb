package atone

import (
	"context"
	"fmt"
)

// Join runs the work in the transaction of an xid that has come over any transport. If the work fails or panics after
// it has written, that transaction is rolled back. Use it only for callers that you trust.
func (c *Client) Join(ctx context.Context, xid string, work func(context.Context) error) (err error) {
	s, err := newScope(xid, false)
	if err != nil {
		return err
	}
	hasSucceeded := false
	defer func() {
		if (!hasSucceeded || s.hasFailed.Load()) && s.writes.Load() > 0 || s.obstacle() != nil {
			s.isRolledBack.Store(true)
			c.control.rollback(xid)
		}
		s.hasEnded.Store(true)
	}()
	defer s.watch()()
	err = work(enter(ctx, s))
	if obstacle := s.obstacle(); err == nil && obstacle != nil {
		err = fmt.Errorf("%w: %w", ErrRolledBack, obstacle)
	}
	hasSucceeded = err == nil
	return err
}

// HasConflict reports whether a statement of the context's transaction has met a deadlock or a lock timeout. A reply
// should then have [ConflictHeader].
func HasConflict(ctx context.Context) bool {
	s := current(ctx)
	return s != nil && s.hasConflict.Load()
}

// Fail records that a participant's handler has failed, although it will answer with a status below 500. If it has
// written, the transaction is rolled back. Call it before the response is written.
func Fail(ctx context.Context) {
	if s := current(ctx); s != nil {
		s.hasFailed.Store(true)
	}
}
