package atone

import (
	"regexp"
	"strings"
)

// kind is what a statement means for its local transaction, judged by its first words.
type kind string

const (
	kindBegin    kind = "begin"
	kindCommit   kind = "commit"
	kindRollback kind = "rollback"
	kindSetting  kind = "setting" // A setting or a savepoint, which needs no xid.
	kindRead     kind = "read"
	kindWrite    kind = "write" // Anything that may write.
	kindMixed    kind = "mixed" // A text that may write, and may also begin or end a local transaction.
)

const trailing = "; \t\r\n"

var (
	firstWord    = regexp.MustCompile(`(?s)^(?:[\s(]+|/\*.*?\*/|--[^\n]*)*(\w*)`)
	laterControl = regexp.MustCompile(`(?i);\s*(?:/\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\b)`)
	toSavepoint  = regexp.MustCompile(`(?i)\bTO\b`)
	change       = regexp.MustCompile(`(?i)\b(?:INSERT|UPDATE|DELETE|MERGE)\b`)
	functionCall = regexp.MustCompile(`(?i)^\s+(?:\*\s+FROM\s+)?([\w."]+)\s*\(`)
	readsOnly    = regexp.MustCompile(`(?i)^(?:COUNT|SUM|MIN|MAX|AVG|EXISTS|COALESCE|DISTINCT|VERSION|NOW)$`)
)

func kindOf(text string) kind {
	body := strings.TrimRight(text, trailing)
	first := firstWord.FindStringSubmatch(body)
	rest := body[len(first[0]):]
	found := ofFirst(strings.ToUpper(first[1]), rest)
	switch {
	case !strings.Contains(rest, ";"):
		return found
	case (found == kindRead || found == kindWrite) && !laterControl.MatchString(rest):
		return kindWrite
	}
	return kindMixed
}

func ofFirst(word, rest string) kind {
	switch word {
	case "BEGIN", "START":
		return kindBegin
	case "COMMIT", "END":
		return kindCommit
	case "ROLLBACK", "ABORT":
		if toSavepoint.MatchString(rest) {
			return kindSetting
		}
		return kindRollback
	case "SAVEPOINT", "RELEASE":
		return kindSetting
	case "SET":
		if strings.Contains(strings.ToLower(rest), "autocommit") {
			return kindMixed
		} else if !strings.Contains(rest, "(") {
			return kindSetting
		}
	case "SELECT":
		if call := functionCall.FindStringSubmatch(rest); call == nil || readsOnly.MatchString(call[1]) {
			return kindRead
		}
	case "WITH":
		if !change.MatchString(rest) {
			return kindRead
		}
	case "SHOW":
		return kindRead
	}
	return kindWrite
}

// tagged puts the tag last, because some code reads a statement's first word.
func tagged(text, xid string) string {
	body := strings.TrimRight(text, trailing)
	return body + "\n/*atone_xid='" + xid + "'*/" + text[len(body):]
}
