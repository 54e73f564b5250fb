package org.apache.seata.core.context;

/** Stands for Seata's class, of which Atone calls one method by reflection. */
public final class RootContext {
  public static final ThreadLocal<String> XID = new ThreadLocal<>();

  private RootContext() {}

  public static String getXID() {
    return XID.get();
  }
}
