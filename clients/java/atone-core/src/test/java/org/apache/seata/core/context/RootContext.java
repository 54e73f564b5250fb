package org.apache.seata.core.context;

import java.util.HashMap;
import java.util.Map;
import org.apache.seata.core.model.BranchType;

/** Stands for Seata's class, which Atone calls by reflection. */
public final class RootContext {
  public static final ThreadLocal<String> XID = new ThreadLocal<>();

  private static final ThreadLocal<Map<String, Object>> ENTRIES =
      ThreadLocal.withInitial(HashMap::new);

  private RootContext() {}

  public static Map<String, Object> entries() {
    return ENTRIES.get();
  }

  public static void bindBranchType(BranchType type) {
    entries().put("TX_BRANCH_TYPE", type);
  }

  public static void unbindBranchType() {
    entries().remove("TX_BRANCH_TYPE");
  }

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
