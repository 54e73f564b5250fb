package atone.spring;

import atone.Hosts;
import java.util.ArrayList;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;

/**
 * The settings under {@code atone}. Only setters are bound alike by all releases of Spring Boot.
 */
@ConfigurationProperties(value = "atone", ignoreUnknownFields = false)
public final class AtoneProperties {
  /** Whether the starter does anything. */
  private boolean enabled = true;

  /** Whether to join the transaction of a request's header. Never at a public edge. */
  private boolean participant;

  /**
   * Whether work that may not be covered makes its transaction fail. Otherwise it gives one
   * warning.
   */
  private boolean strict = true;

  /** Whether Atone rolls back the open transactions of this process when it ends. */
  private boolean ownership = true;

  /**
   * Whether Spring's commit hooks wait for the global commit. Otherwise they run at the local
   * commit.
   */
  private boolean deferCommitHooks = true;

  /** The most global transactions that run at once. The default is no limit. */
  private int maxConcurrency = Integer.MAX_VALUE;

  /** The hosts that get the xid: host, host:port or *.domain. */
  private List<String> forwardTo = new ArrayList<>();

  /** Whether all services that are called by name get the xid. */
  private boolean forwardToServices;

  /** The services that are called by name and stay outside global transactions. */
  private List<String> excludedServices = new ArrayList<>();

  /** The names of DataSource beans that stay outside global transactions. */
  private List<String> excludedDataSources = new ArrayList<>();

  /** Where transactions are begun and decided. */
  private Datasource datasource = new Datasource();

  public boolean enabled() {
    return enabled;
  }

  public void setEnabled(boolean enabled) {
    this.enabled = enabled;
  }

  public boolean participant() {
    return participant;
  }

  public void setParticipant(boolean participant) {
    this.participant = participant;
  }

  public boolean strict() {
    return strict;
  }

  public void setStrict(boolean strict) {
    this.strict = strict;
  }

  public boolean ownership() {
    return ownership;
  }

  public void setOwnership(boolean ownership) {
    this.ownership = ownership;
  }

  public boolean deferCommitHooks() {
    return deferCommitHooks;
  }

  public void setDeferCommitHooks(boolean deferCommitHooks) {
    this.deferCommitHooks = deferCommitHooks;
  }

  public int maxConcurrency() {
    return maxConcurrency;
  }

  public void setMaxConcurrency(int maxConcurrency) {
    this.maxConcurrency = maxConcurrency;
  }

  public List<String> forwardTo() {
    return forwardTo;
  }

  public void setForwardTo(List<String> forwardTo) {
    this.forwardTo = forwardTo;
  }

  public boolean forwardToServices() {
    return forwardToServices;
  }

  public void setForwardToServices(boolean forwardToServices) {
    this.forwardToServices = forwardToServices;
  }

  public List<String> excludedServices() {
    return excludedServices;
  }

  public void setExcludedServices(List<String> excludedServices) {
    this.excludedServices = excludedServices;
  }

  public List<String> excludedDataSources() {
    return excludedDataSources;
  }

  public void setExcludedDataSources(List<String> excludedDataSources) {
    this.excludedDataSources = excludedDataSources;
  }

  public Datasource datasource() {
    return datasource;
  }

  public void setDatasource(Datasource datasource) {
    this.datasource = datasource;
  }

  public Datasource getDatasource() {
    return datasource;
  }

  Hosts hosts() {
    return new Hosts(forwardTo).withServices(forwardToServices, excludedServices);
  }

  /** A connection to the proxy. */
  public static final class Datasource {
    /** The JDBC URL. The default is that of the primary DataSource. */
    private String url;

    /** The account. */
    private String username;

    /** Its password. */
    private String password;

    public String url() {
      return url;
    }

    public void setUrl(String url) {
      this.url = url;
    }

    public String username() {
      return username;
    }

    public void setUsername(String username) {
      this.username = username;
    }

    public String password() {
      return password;
    }

    public void setPassword(String password) {
      this.password = password;
    }
  }
}
