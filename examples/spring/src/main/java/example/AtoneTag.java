package example;

import org.hibernate.resource.jdbc.spi.StatementInspector;
import org.springframework.web.context.request.RequestContextHolder;
import org.springframework.web.context.request.ServletRequestAttributes;

/** Tags each statement with the xid of the current request. */
public class AtoneTag implements StatementInspector {
  @Override
  public String inspect(String sql) {
    var current = (ServletRequestAttributes) RequestContextHolder.getRequestAttributes();
    String xid = current == null ? null : current.getRequest().getHeader("Atone-Xid");
    if (xid == null && current != null) {
      xid = current.getRequest().getHeader("TX_XID");
    }
    if (xid != null && !xid.matches("\\w+")) {
      throw new IllegalArgumentException("malformed Atone-Xid");
    }
    return xid == null ? sql : "/*atone_xid='" + xid + "'*/ " + sql;
  }
}
