package orders;

/** Tags SQL with the xid of the current request. */
public final class Atone {
  public static final ThreadLocal<String> XID = new ThreadLocal<>();

  public static String tag(String sql) {
    String xid = XID.get();
    if (xid != null && !xid.matches("\\w+")) {
      throw new IllegalArgumentException("malformed Atone-Xid");
    }
    return xid == null ? sql : sql + "\n/*atone_xid='" + xid + "'*/";
  }
}
