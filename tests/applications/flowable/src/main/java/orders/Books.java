package orders;

import io.opentelemetry.context.Context;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Update;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.SqlSessionFactory;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;

/** The shop's own table. Its writes leave the trace, so that only the package covers them. */
final class Books {
  interface Products {
    @Update("UPDATE product SET sold = sold + 1 WHERE id = #{id}")
    void sell(int id);
  }

  private final DataSource pool;
  private final SqlSessionFactory sessions;

  Books(DataSource pool) {
    var configuration =
        new Configuration(new Environment("shop", new JdbcTransactionFactory(), pool));
    configuration.addMapper(Products.class);
    this.pool = pool;
    this.sessions = new SqlSessionFactoryBuilder().build(configuration);
  }

  void create() throws SQLException {
    try (var connection = pool.getConnection();
        var statement = connection.createStatement()) {
      statement.execute("CREATE TABLE product (id INT PRIMARY KEY, sold INT, paid INT)");
      statement.execute("INSERT INTO product VALUES (0, 0, 0), (1, 0, 0), (2, 0, 0)");
    }
  }

  void sell(int product) {
    try (var untraced = Context.root().makeCurrent();
        var session = sessions.openSession()) {
      session.getMapper(Products.class).sell(product);
      session.commit();
    }
  }

  void pay(int product) throws SQLException {
    String sql = "UPDATE product SET paid = paid + 1 WHERE id = ?";
    try (var untraced = Context.root().makeCurrent();
        var connection = pool.getConnection();
        var statement = connection.prepareStatement(sql)) {
      statement.setInt(1, product);
      statement.executeUpdate();
    }
  }
}
