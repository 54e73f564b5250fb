package atone

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"reflect"
	"regexp"
	"sync"
	"time"
)

const (
	// How long after an owner's start a begin may wait for the first announcement.
	firstAnnouncementWait = 2 * time.Second
	announcementPause     = 2 * time.Second
	// The pause after a failure while transactions are open. Atone waits 5 s for a new announcement.
	reopenPause = 500 * time.Millisecond
	// An older announcement does not show that the connection is still open.
	announcementValidity = 4 * time.Second
	announcementTimeout  = 10 * time.Second
	// An owner ends after this long without a transaction.
	ownerIdleTimeout = 60 * time.Second
	maxHostLength    = 63
)

var (
	notInOwnerID  = regexp.MustCompile(`[^A-Za-z0-9._-]`)
	errNoFreeSlot = errors.New("no connection can be opened outside the pool; give DecideWith a pool from sql.Open")
	ownerWarning  sync.Once
)

// owner makes this process the owner of its global transactions, so that Atone rolls them back when it ends.
//
// An owner is an id that one connection announces with atone_own. A goroutine keeps that connection, repeats the
// announcement, and reopens the connection when it breaks. A transaction names the owner only while that works.
type owner struct {
	db *sql.DB

	mutex sync.Mutex
	isOff bool
	// The id is empty while no goroutine runs.
	id string
	// started is closed when begins need not wait for the first announcement any longer.
	started <-chan struct{}
	// cancel ends the goroutine.
	cancel context.CancelFunc
	// Why the last announcement has failed.
	failure      string
	transactions int
	lastUsed     time.Time
	validUntil   time.Time
}

// acquire returns the id that a new transaction may name, or "". After an id, release must follow the decision.
func (o *owner) acquire(ctx context.Context) string {
	started := o.start()
	if started == nil {
		return ""
	}
	select {
	case <-started:
	case <-ctx.Done():
		return ""
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if time.Now().After(o.validUntil) {
		warnOfNoOwner(cmp.Or(o.failure, "the announcement is late"))
		return ""
	}
	o.transactions++
	return o.id
}

func (o *owner) release() {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.transactions--
	o.lastUsed = time.Now()
}

func (o *owner) close() error {
	o.mutex.Lock()
	o.isOff = true
	if o.cancel != nil {
		o.cancel()
	}
	o.mutex.Unlock()
	return o.db.Close()
}

// start starts the goroutine unless it runs. It returns what a begin waits for, or nil if ownership is off.
func (o *owner) start() <-chan struct{} {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if o.isOff {
		return nil
	}
	o.lastUsed = time.Now()
	if o.id == "" {
		ctx, cancel := context.WithCancel(context.Background())
		wait, endWait := context.WithTimeout(ctx, firstAnnouncementWait)
		if o.failure != "" {
			endWait()
		}
		o.id = newOwnerID()
		o.cancel = cancel
		o.started = wait.Done()
		go o.run(ctx, &ownerConn{db: o.db, id: o.id}, endWait)
	}
	return o.started
}

func (o *owner) run(ctx context.Context, conn *ownerConn, endWait func()) {
	defer conn.close()
	for !o.endIfIdle() {
		err := conn.announce(ctx)
		pause := o.record(err)
		endWait()
		if err != nil {
			conn.close()
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return
		}
	}
}

// record takes an announcement's result, and returns the pause until the next.
func (o *owner) record(err error) time.Duration {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if err == nil {
		o.failure = ""
		o.validUntil = time.Now().Add(announcementValidity)
		return announcementPause
	}
	o.validUntil = time.Time{}
	if errors.Is(err, errNoFreeSlot) {
		o.failure = err.Error()
	} else {
		// A driver's message may contain the data source.
		o.failure = "the announcement failed with " + cmp.Or(code(err), fmt.Sprintf("%T", err))
	}
	if o.transactions > 0 {
		return reopenPause
	}
	return announcementPause
}

// endIfIdle reports whether the owner has ended. The next transaction then starts one with a new id.
func (o *owner) endIfIdle() bool {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if o.transactions > 0 || time.Since(o.lastUsed) < ownerIdleTimeout {
		return false
	}
	o.id = ""
	o.validUntil = time.Time{}
	o.cancel()
	return true
}

// ownerConn is the connection that announces an id. It is opened on demand.
type ownerConn struct {
	db   *sql.DB
	id   string
	conn *sql.Conn
}

func (c *ownerConn) announce(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, announcementTimeout)
	defer cancel()
	if c.conn == nil {
		if c.db.Stats().MaxOpenConnections == 1 || borrowsFromPgxPool(c.db) {
			return errNoFreeSlot
		}
		if c.conn, err = c.db.Conn(ctx); err != nil {
			return err
		}
	}
	_, err = c.conn.ExecContext(ctx, "SELECT atone_own('"+c.id+"')")
	return err
}

func (c *ownerConn) close() {
	if c.conn != nil {
		// This error makes the pool close the connection. Raw returns it, or says that it is closed already.
		_ = c.conn.Raw(func(any) error { return driver.ErrBadConn })
		c.conn = nil
	}
}

// sharedConnector hides a connector's Close from a second pool.
type sharedConnector struct{ driver.Connector }

// borrowsFromPgxPool recognises pgx's GetPoolConnector and OpenDBFromPool, without importing them. The owner would
// keep a slot of the application's pgx pool.
func borrowsFromPgxPool(db *sql.DB) bool {
	connector := field(reflect.ValueOf(db), "connector")
	if shared := field(connector, "Connector"); shared.IsValid() {
		connector = shared
	}
	pool := field(connector, "pool")
	return pool.IsValid() && pool.Type().String() == "*pgxpool.Pool" && !pool.IsNil()
}

// field returns a field of the struct behind pointers and interfaces, or the zero Value.
func field(value reflect.Value, name string) reflect.Value {
	for value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	if value.Kind() != reflect.Struct {
		return reflect.Value{}
	}
	if found, ok := value.Type().FieldByName(name); ok && len(found.Index) == 1 {
		return value.Field(found.Index[0])
	}
	return reflect.Value{}
}

func newOwnerID() string {
	// The host only helps operators. The id is unique without it.
	host, _ := os.Hostname()
	return fmt.Sprintf("%d@%.*s:%016x", os.Getpid(), maxHostLength, notInOwnerID.ReplaceAllString(host, "-"), rand.Uint64())
}

func warnOfNoOwner(cause string) {
	ownerWarning.Do(func() {
		slog.Warn("atone: a global transaction has no owner, so a crash would leave its locks until its timeout: " + cause)
	})
}
