package atone

import (
	"regexp"
	"slices"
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
	leadingCall  = regexp.MustCompile(`(?i)^\s*(?:\*\s+FROM\s+)?([\w."]+)\s*\(`)
)

// readFunctions are the built-in functions and keywords that write nothing. All packages have the same list.
var readFunctions = strings.Fields(`
ABS ADDDATE AGE ALL ANY_VALUE ARRAY ARRAY_AGG ARRAY_LENGTH ARRAY_TO_JSON ARRAY_TO_STRING AVG BIN_TO_UUID
BIT_AND BIT_OR BOOL_AND BOOL_OR CARDINALITY CASE CAST CEIL CEILING CHAR_LENGTH COALESCE CONCAT CONCAT_WS
CONVERT CONVERT_TZ COUNT CURDATE CURRENT_DATABASE CURRENT_DATE CURRENT_SCHEMA CURRENT_SETTING
CURRENT_TIMESTAMP CURRVAL CURTIME DATABASE DATE DATEDIFF DATE_ADD DATE_FORMAT DATE_PART DATE_SUB DATE_TRUNC
DAY DENSE_RANK DISTINCT ENCODE EXISTS EXTRACT FIND_IN_SET FIRST_VALUE FLOOR FORMAT FOUND_ROWS FROM_UNIXTIME
GENERATE_SERIES GEN_RANDOM_UUID GREATEST GROUP_CONCAT HEX HOUR IF IFNULL INSTR ISNULL JSONB_AGG
JSONB_BUILD_ARRAY JSONB_BUILD_OBJECT JSON_AGG JSON_ARRAY JSON_ARRAYAGG JSON_BUILD_ARRAY JSON_BUILD_OBJECT
JSON_CONTAINS JSON_EXTRACT JSON_LENGTH JSON_OBJECT JSON_OBJECTAGG JSON_UNQUOTE JSON_VALUE LAG LASTVAL
LAST_INSERT_ID LAST_VALUE LEAD LEAST LEFT LENGTH LOCATE LOWER LPAD LTRIM MAX MD5 MIN MOD MONTH NOT NOW NULLIF
POSITION POWER RAND RANDOM RANK REGEXP_REPLACE REPLACE RIGHT ROUND ROW ROW_COUNT ROW_NUMBER ROW_TO_JSON RPAD
RTRIM SELECT SIGN SPLIT_PART SQRT STDDEV STRING_AGG STR_TO_DATE SUBSTR SUBSTRING SUBSTRING_INDEX SUM SYSDATE
TIMESTAMPDIFF TO_CHAR TO_DATE TO_JSON TO_JSONB TO_TIMESTAMP TRIM TRUNC TRUNCATE UNIX_TIMESTAMP UNNEST UPPER
UTC_TIMESTAMP UUID VERSION WEEK YEAR`)

// startsWithUnknownCall is true for take(1) and for IFNULL(take(1), 0).
func startsWithUnknownCall(selectList string) bool {
	for {
		call := leadingCall.FindStringSubmatch(selectList)
		if call == nil || !slices.Contains(readFunctions, strings.ToUpper(call[1])) {
			return call != nil
		}
		selectList = selectList[len(call[0]):]
	}
}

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
		if !startsWithUnknownCall(rest) {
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
