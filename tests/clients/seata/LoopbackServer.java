import io.netty.channel.socket.nio.NioServerSocketChannel;
import io.seata.core.rpc.netty.NettyServerConfig;
import io.seata.server.ServerApplication;
import java.lang.reflect.Field;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import sun.misc.Unsafe;

/** Starts seata-server on the loopback address. It has no setting for that. */
public class LoopbackServer {
  public static void main(String[] arguments) throws Exception {
    Field instance = Unsafe.class.getDeclaredField("theUnsafe");
    instance.setAccessible(true);
    Unsafe unsafe = (Unsafe) instance.get(null);
    Field channel = NettyServerConfig.class.getDeclaredField("SERVER_CHANNEL_CLAZZ");
    // The class reads the server's configuration, so it is changed only once that is loaded.
    var application = new org.springframework.boot.SpringApplication(ServerApplication.class);
    application.addListeners(
        event -> {
          if (event instanceof org.springframework.boot.context.event.ApplicationStartedEvent) {
            new NettyServerConfig();
            unsafe.putObject(
                unsafe.staticFieldBase(channel), unsafe.staticFieldOffset(channel), Channel.class);
          }
        });
    application.run(arguments);
  }

  public static class Channel extends NioServerSocketChannel {
    @Override
    protected void doBind(SocketAddress address) throws Exception {
      super.doBind(new InetSocketAddress("127.0.0.1", ((InetSocketAddress) address).getPort()));
    }
  }
}
