package atone;

import java.util.Arrays;
import java.util.HashSet;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** What a statement means for its local transaction, judged by its first words. */
enum Sql {
  BEGIN,
  COMMIT,
  ROLLBACK,
  /** A setting or a savepoint, which needs no xid. */
  SETTING,
  READ,
  /** Anything that may write. */
  WRITE,
  /** A text that may write, and may also begin or end a local transaction. */
  MIXED;

  private static final Pattern FIRST_WORD = pattern("(?:[\\s(]++|/\\*.*?\\*/|--[^\\n]*+)*+(\\w*)");
  private static final Pattern LATER_CONTROL =
      pattern(";\\s*(?:/\\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\\b)");
  private static final Pattern TO_SAVEPOINT = pattern("\\bTO\\b");
  private static final Pattern AUTOCOMMIT = pattern("autocommit");
  private static final Pattern CHANGE = pattern("\\b(?:INSERT|UPDATE|DELETE|MERGE)\\b");
  private static final Pattern LEADING_CALL =
      pattern("\\G\\s*(?:\\*\\s+FROM\\s+)?([\\w.\"]+)\\s*\\(");

  /** The built-in functions and keywords that write nothing. All packages have the same list. */
  private static final String READ_FUNCTION_NAMES =
      "ABS ADDDATE AGE ALL ANY_VALUE ARRAY ARRAY_AGG ARRAY_LENGTH ARRAY_TO_JSON"
          + " ARRAY_TO_STRING AVG BIN_TO_UUID BIT_AND BIT_OR BOOL_AND BOOL_OR"
          + " CARDINALITY CASE CAST CEIL CEILING CHAR_LENGTH COALESCE CONCAT CONCAT_WS"
          + " CONVERT CONVERT_TZ COUNT CURDATE CURRENT_DATABASE CURRENT_DATE"
          + " CURRENT_SCHEMA CURRENT_SETTING CURRENT_TIMESTAMP CURRVAL CURTIME"
          + " DATABASE DATE DATEDIFF DATE_ADD DATE_FORMAT DATE_PART DATE_SUB"
          + " DATE_TRUNC DAY DENSE_RANK DISTINCT ENCODE EXISTS EXTRACT FIND_IN_SET"
          + " FIRST_VALUE FLOOR FORMAT FOUND_ROWS FROM_UNIXTIME GENERATE_SERIES"
          + " GEN_RANDOM_UUID GREATEST GROUP_CONCAT HEX HOUR IF IFNULL INSTR ISNULL"
          + " JSONB_AGG JSONB_BUILD_ARRAY JSONB_BUILD_OBJECT JSON_AGG JSON_ARRAY"
          + " JSON_ARRAYAGG JSON_BUILD_ARRAY JSON_BUILD_OBJECT JSON_CONTAINS"
          + " JSON_EXTRACT JSON_LENGTH JSON_OBJECT JSON_OBJECTAGG JSON_UNQUOTE"
          + " JSON_VALUE LAG LASTVAL LAST_INSERT_ID LAST_VALUE LEAD LEAST LEFT LENGTH"
          + " LOCATE LOWER LPAD LTRIM MAX MD5 MIN MOD MONTH NOT NOW NULLIF POSITION"
          + " POWER RAND RANDOM RANK REGEXP_REPLACE REPLACE RIGHT ROUND ROW ROW_COUNT"
          + " ROW_NUMBER ROW_TO_JSON RPAD RTRIM SELECT SIGN SPLIT_PART SQRT STDDEV"
          + " STRING_AGG STR_TO_DATE SUBSTR SUBSTRING SUBSTRING_INDEX SUM SYSDATE"
          + " TIMESTAMPDIFF TO_CHAR TO_DATE TO_JSON TO_JSONB TO_TIMESTAMP TRIM TRUNC"
          + " TRUNCATE UNIX_TIMESTAMP UNNEST UPPER UTC_TIMESTAMP UUID VERSION WEEK"
          + " YEAR";

  static final Set<String> READ_FUNCTIONS =
      new HashSet<>(Arrays.asList(READ_FUNCTION_NAMES.split(" ")));

  private static Pattern pattern(String regex) {
    return Pattern.compile(regex, Pattern.CASE_INSENSITIVE | Pattern.DOTALL);
  }

  static Sql of(String text) {
    String body = text.substring(0, end(text));
    Matcher first = FIRST_WORD.matcher(body);
    first.lookingAt();
    String rest = body.substring(first.end());
    Sql kind = ofFirst(first.group(1).toUpperCase(Locale.ROOT), rest);
    if (!rest.contains(";")) {
      return kind;
    }
    return (kind == READ || kind == WRITE) && !LATER_CONTROL.matcher(rest).find() ? WRITE : MIXED;
  }

  private static Sql ofFirst(String word, String rest) {
    switch (word) {
      case "BEGIN":
      case "START":
        return BEGIN;
      case "COMMIT":
      case "END":
        return COMMIT;
      case "ROLLBACK":
      case "ABORT":
        return TO_SAVEPOINT.matcher(rest).find() ? SETTING : ROLLBACK;
      case "SAVEPOINT":
      case "RELEASE":
        return SETTING;
      case "SET":
        return AUTOCOMMIT.matcher(rest).find() ? MIXED : rest.contains("(") ? WRITE : SETTING;
      case "SELECT":
        return startsWithUnknownCall(rest) ? WRITE : READ;
      case "WITH":
        return CHANGE.matcher(rest).find() ? WRITE : READ;
      case "SHOW":
        return READ;
      default:
        return WRITE;
    }
  }

  /** True for {@code take(1)} and for {@code IFNULL(take(1), 0)}. */
  private static boolean startsWithUnknownCall(String selectList) {
    Matcher call = LEADING_CALL.matcher(selectList);
    while (call.find()) {
      if (!READ_FUNCTIONS.contains(call.group(1).toUpperCase(Locale.ROOT))) {
        return true;
      }
    }
    return false;
  }

  /** Puts the tag last, because some code reads a statement's first word. */
  static String tag(String text, String xid) {
    int end = end(text);
    // Drivers accept nothing after the escape {call …}.
    if (text.trim().startsWith("{") && text.charAt(end - 1) == '}') {
      end--;
    }
    return text.substring(0, end) + "\n/*atone_xid='" + xid + "'*/" + text.substring(end);
  }

  private static int end(String text) {
    int end = text.length();
    while (end > 0 && "; \t\r\n".indexOf(text.charAt(end - 1)) >= 0) {
      end--;
    }
    return end;
  }
}
