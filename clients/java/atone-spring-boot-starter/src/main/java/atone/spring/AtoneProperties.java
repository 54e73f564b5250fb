package atone.spring;

import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;

/**
 * The settings under {@code atone}.
 *
 * @param enabled Whether the starter does anything.
 * @param participant Whether to join the transaction of a request's header. Never at a public edge.
 * @param strict Whether work that may not be covered makes its transaction fail. Otherwise it gives
 *     one warning.
 * @param ownership Whether Atone rolls back the open transactions of this process when it ends.
 * @param maxConcurrency The most global transactions that run at once. The default is no limit.
 * @param forwardTo The hosts that get the xid: host, host:port or *.domain.
 * @param excludedDataSources The names of DataSource beans that stay outside global transactions.
 * @param datasource Where transactions are begun and decided.
 */
@ConfigurationProperties(value = "atone", ignoreUnknownFields = false)
public record AtoneProperties(
    @DefaultValue("true") boolean enabled,
    boolean participant,
    boolean strict,
    @DefaultValue("true") boolean ownership,
    @DefaultValue("2147483647") int maxConcurrency,
    @DefaultValue List<String> forwardTo,
    @DefaultValue List<String> excludedDataSources,
    @DefaultValue Datasource datasource) {

  /**
   * A connection to the proxy.
   *
   * @param url The JDBC URL. The default is that of the primary DataSource.
   * @param username The account.
   * @param password Its password.
   */
  public record Datasource(String url, String username, String password) {}
}
