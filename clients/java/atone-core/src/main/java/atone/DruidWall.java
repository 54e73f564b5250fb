package atone;

import com.alibaba.druid.filter.Filter;
import com.alibaba.druid.pool.DruidPooledConnection;
import com.alibaba.druid.wall.WallFilter;
import java.sql.Connection;
import java.sql.SQLException;

/**
 * Druid's filter against SQL injection. By default it rejects a comment such as the tag. The few
 * places where it overlooks one differ between its releases, so none of them is used.
 */
final class DruidWall {
  private static final boolean HAS_DRUID = hasDruid();

  private DruidWall() {}

  static boolean rejectsComments(Connection connection) throws SQLException {
    return HAS_DRUID && Filters.rejectComments(connection);
  }

  private static boolean hasDruid() {
    try {
      Class.forName("com.alibaba.druid.wall.WallFilter", false, DruidWall.class.getClassLoader());
      return true;
    } catch (ClassNotFoundException absent) {
      return false;
    }
  }

  /** A class of its own, so that it is loaded only with Druid. */
  private static final class Filters {
    static boolean rejectComments(Connection connection) throws SQLException {
      if (!connection.isWrapperFor(DruidPooledConnection.class)) {
        return false;
      }
      DruidPooledConnection pooled = connection.unwrap(DruidPooledConnection.class);
      for (Filter filter : pooled.getConnectionHolder().getDataSource().getProxyFilters()) {
        if (filter instanceof WallFilter && !((WallFilter) filter).getConfig().isCommentAllow()) {
          return true;
        }
      }
      return false;
    }
  }
}
