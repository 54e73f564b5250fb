package org.apache.seata.core.context;

/** Stands for Seata's class, which Atone calls by reflection. */
public final class RootContext {
  public static final ThreadLocal<String> XID = new ThreadLocal<>();

  private RootContext() {}

  public static void bind(String xid) {
    XID.set(xid);
  }

  public static void unbind() {
    XID.remove();
  }

  public static String getXID() {
    return XID.get();
  }
}
