package atone;

import java.net.URI;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;

/** The hosts that may be sent an xid: {@code host}, {@code host:port} or {@code *.domain}. */
public final class Hosts {
  private static final Pattern ENTRY =
      Pattern.compile("(?:(?:\\*\\.)?[\\w.-]+|\\[[0-9a-f:]+\\])(?::\\d+)?");

  private final List<String> entries;

  public Hosts(Collection<String> entries) {
    this.entries = entries.stream().map(entry -> entry.toLowerCase(Locale.ROOT)).toList();
    for (String entry : this.entries) {
      if (!ENTRY.matcher(entry).matches()) {
        throw new IllegalArgumentException(entry + " is not host, host:port or *.domain");
      }
    }
  }

  public boolean contains(URI url) {
    // getHost() is null for a name with an underscore.
    String authority = String.valueOf(url.getRawAuthority()).toLowerCase(Locale.ROOT);
    String address = authority.substring(authority.lastIndexOf('@') + 1);
    String host = address.replaceFirst(":\\d*$", "");
    String port = "https".equalsIgnoreCase(url.getScheme()) ? ":443" : ":80";
    return isListed(host) || isListed(address.equals(host) ? host + port : address);
  }

  private boolean isListed(String name) {
    return entries.stream()
        .anyMatch(one -> one.startsWith("*") ? name.endsWith(one.substring(1)) : name.equals(one));
  }
}
