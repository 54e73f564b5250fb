package atone;

import java.net.URI;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** The hosts that may be sent an xid: {@code host}, {@code host:port} or {@code *.domain}. */
public final class Hosts {
  private static final Pattern ENTRY =
      Pattern.compile("(?:(?:\\*\\.)?[\\w.-]+|\\[[0-9a-f:]+\\])(?::\\d+)?");

  private final List<String> entries;
  private final boolean hasAllServices;

  /** The services that stay outside on purpose, or null. */
  private final Hosts excluded;

  public Hosts(Collection<String> entries) {
    this(entries, false, null);
  }

  private Hosts(Collection<String> entries, boolean hasAllServices, Hosts excluded) {
    this.hasAllServices = hasAllServices;
    this.excluded = excluded;
    this.entries =
        entries.stream().map(entry -> entry.toLowerCase(Locale.ROOT)).collect(Collectors.toList());
    for (String entry : this.entries) {
      if (!ENTRY.matcher(entry).matches()) {
        throw new IllegalArgumentException(entry + " is not host, host:port or *.domain");
      }
    }
  }

  /**
   * The same hosts, with a rule for the services that are called by name and are not among them.
   *
   * @param includesAll whether those services get the xid
   * @param excluded the services that do not get it, and may be called all the same
   */
  public Hosts withServices(boolean includesAll, Collection<String> excluded) {
    return new Hosts(entries, includesAll, new Hosts(excluded));
  }

  /**
   * Whether a call by service name gets the xid.
   *
   * @throws AtoneException in a global transaction, if the service is left out without being
   *     excluded. A call that cannot write only gives a warning, as does any without strict mode.
   */
  public boolean admitsService(URI url, boolean mayWrite) {
    if (contains(url)) {
      return true;
    } else if (excludes(url)) {
      return false;
    }
    Scope scope = Scope.current();
    if (!hasAllServices && scope != null) {
      String message =
          "a call to the service "
              + addressOf(url)
              + " is outside the global transaction; set atone.forward-to-services, or add it to"
              + " atone.forward-to or atone.excluded-services";
      if (mayWrite) {
        Coverage.notCovered(scope, message);
      } else {
        Coverage.warnOnce(message);
      }
    }
    return hasAllServices;
  }

  /** Whether the service stays outside on purpose. */
  boolean excludes(URI url) {
    return excluded != null && excluded.contains(url);
  }

  /** The host and the port. {@code getHost()} is null for a name with an underscore. */
  static String addressOf(URI url) {
    String authority = String.valueOf(url.getRawAuthority());
    return authority.substring(authority.lastIndexOf('@') + 1);
  }

  public boolean contains(URI url) {
    String address = addressOf(url).toLowerCase(Locale.ROOT);
    String host = address.replaceFirst(":\\d*$", "");
    String port = "https".equalsIgnoreCase(url.getScheme()) ? ":443" : ":80";
    return isListed(host) || isListed(address.equals(host) ? host + port : address);
  }

  private boolean isListed(String name) {
    return entries.stream()
        .anyMatch(one -> one.startsWith("*") ? name.endsWith(one.substring(1)) : name.equals(one));
  }
}
