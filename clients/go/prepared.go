package atone

import (
	"context"
	"database/sql/driver"
	"errors"
)

// prepared is a statement object. It has its tag in its text, so it is prepared again when the tag changes.
type prepared struct {
	driver.Stmt
	conn *conn
	// The application's text, and the one that Stmt has.
	text, sent string
}

func (c *conn) PrepareContext(ctx context.Context, text string) (driver.Stmt, error) {
	p := &prepared{conn: c, text: text}
	if err := c.leave(ctx); err != nil {
		return nil, err
	}
	if err := p.prepare(ctx, c.textFor(c.scopeOf(ctx), text)); err != nil {
		return nil, err
	}
	return p, nil
}

func (p *prepared) prepare(ctx context.Context, text string) error {
	if p.Stmt != nil && text == p.sent {
		return nil
	}
	next, err := p.conn.baseConn.PrepareContext(ctx, text)
	if err != nil {
		return err
	}
	old := p.Stmt
	if p.Stmt, p.sent = next, text; old != nil {
		return old.Close()
	}
	return nil
}

func (p *prepared) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return run(ctx, p.conn, p.text, func(text string) (driver.Result, error) {
		if err := p.prepare(ctx, text); err != nil {
			return nil, err
		}
		if statement, ok := p.Stmt.(driver.StmtExecContext); ok {
			return statement.ExecContext(ctx, args)
		}
		values := make([]driver.Value, len(args))
		for at, arg := range args {
			values[at] = arg.Value
		}
		// The COPY of pq has no other method.
		return p.Stmt.Exec(values)
	})
}

func (p *prepared) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return run(ctx, p.conn, p.text, func(text string) (driver.Rows, error) {
		if err := p.prepare(ctx, text); err != nil {
			return nil, err
		}
		if statement, ok := p.Stmt.(driver.StmtQueryContext); ok {
			return statement.QueryContext(ctx, args)
		}
		return nil, errors.New("atone: the driver's statement does not take contexts")
	})
}
