package atone

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
)

var (
	// ErrRolledBack means that the commit was refused, and the transaction's writes are undone.
	ErrRolledBack = errors.New("atone: the global transaction was rolled back")
	// ErrNotAtone means that a connection which does not lead to the proxy was used in a global transaction.
	ErrNotAtone = errors.New("atone: this connection does not lead to the Atone proxy, so its writes could not be " +
		"undone; point its URL at the proxy")
	// ErrNotInitiator is the error of OnCommit in a service that has only joined the transaction.
	ErrNotInitiator = errors.New("atone: OnCommit works only in the service that began the transaction; use atone_publish")

	errNoTurn    = errors.New("atone: the transaction did not get its turn within its timeout; see SetMaxConcurrency")
	errStillOpen = errors.New("a local transaction is still open at the end of the block, and the commit would wait " +
		"for it; begin it inside the block")
	errMalformed = errors.New("atone: the xid is malformed: it must be one that Atone issued")
)

// OutcomeUnknownError means that the commit got no answer. The transaction has either committed whole, or is undone
// whole.
type OutcomeUnknownError struct {
	// Xid is for `atone tx show`, or for another atone_commit.
	Xid string
	Err error
}

func (e *OutcomeUnknownError) Error() string {
	return "atone: the outcome of the global transaction is unknown"
}

func (e *OutcomeUnknownError) Unwrap() error { return e.Err }

// MySQL's error numbers, and PostgreSQL's SQLSTATEs.
var (
	conflict = []string{"1205", "1213", "40001", "40P01", "55P03"}
	finished = []string{"1792", "25006"}
	// A commit is refused with these codes if the transaction has read a change that was then rolled back.
	readUndone = []string{"1213", "40001"}
	refused    = slices.Concat(finished, readUndone)
	// MySQL looks for a stored function: 1046 without a schema, and 1370 without the right.
	unknownFunction = []string{"1305", "1046", "1370", "42883"}
)

// code reads the database's code from the errors of pgx, pq and go-sql-driver/mysql, without importing them.
func code(err error) string {
	var postgres interface{ SQLState() string }
	if errors.As(err, &postgres) {
		return postgres.SQLState()
	}
	for ; err != nil; err = errors.Unwrap(err) {
		if value := reflect.Indirect(reflect.ValueOf(err)); value.Kind() == reflect.Struct {
			if number := value.FieldByName("Number"); number.CanUint() {
				return strconv.FormatUint(number.Uint(), 10)
			}
		}
	}
	return ""
}

func hasCode(err error, codes []string) bool {
	return slices.Contains(codes, code(err))
}

// explain explains the error of a call to one of Atone's functions, if the server does not know it.
func explain(err error) error {
	if hasCode(err, unknownFunction) {
		return fmt.Errorf("%w: %w", ErrNotAtone, err)
	}
	return err
}
