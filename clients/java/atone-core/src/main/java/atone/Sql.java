package atone;

import java.util.Locale;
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
  private static final Pattern FUNCTION_CALL =
      pattern(
          "\\s+(?:\\*\\s+FROM\\s+)?(?!(?:COUNT|SUM|MIN|MAX|AVG|EXISTS|COALESCE|DISTINCT|VERSION|NOW)"
              + "\\b)[\\w.\"]+\\s*\\(");

  private static Pattern pattern(String regex) {
    return Pattern.compile(regex, Pattern.CASE_INSENSITIVE | Pattern.DOTALL);
  }

  static Sql of(String text) {
    String body = text.substring(0, end(text));
    var first = FIRST_WORD.matcher(body);
    first.lookingAt();
    String rest = body.substring(first.end());
    Sql kind =
        switch (first.group(1).toUpperCase(Locale.ROOT)) {
          case "BEGIN", "START" -> BEGIN;
          case "COMMIT", "END" -> COMMIT;
          case "ROLLBACK", "ABORT" -> TO_SAVEPOINT.matcher(rest).find() ? SETTING : ROLLBACK;
          case "SAVEPOINT", "RELEASE" -> SETTING;
          case "SET" ->
              AUTOCOMMIT.matcher(rest).find() ? MIXED : rest.contains("(") ? WRITE : SETTING;
          case "SELECT" -> FUNCTION_CALL.matcher(rest).lookingAt() ? WRITE : READ;
          case "WITH" -> CHANGE.matcher(rest).find() ? WRITE : READ;
          case "SHOW" -> READ;
          default -> WRITE;
        };
    if (!rest.contains(";")) {
      return kind;
    }
    return (kind == READ || kind == WRITE) && !LATER_CONTROL.matcher(rest).find() ? WRITE : MIXED;
  }

  /** Puts the tag last, because some code reads a statement's first word. */
  static String tag(String text, String xid) {
    int end = end(text);
    // Drivers accept nothing after the escape {call …}.
    if (text.stripLeading().startsWith("{") && text.charAt(end - 1) == '}') {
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
