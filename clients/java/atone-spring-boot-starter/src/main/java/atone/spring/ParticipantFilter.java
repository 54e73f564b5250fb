package atone.spring;

import atone.Atone;
import atone.Participant;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.io.PrintWriter;
import java.util.concurrent.Callable;
import org.springframework.core.Ordered;
import org.springframework.web.context.request.NativeWebRequest;
import org.springframework.web.context.request.async.CallableProcessingInterceptor;
import org.springframework.web.context.request.async.WebAsyncUtils;
import org.springframework.web.filter.OncePerRequestFilter;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.ModelAndView;

/** Joins the transaction of a request's header, until the response is complete. */
final class ParticipantFilter extends OncePerRequestFilter
    implements HandlerExceptionResolver, Ordered {
  private static final String ATTRIBUTE = Participant.class.getName();

  private final Atone atone;

  ParticipantFilter(Atone atone) {
    this.atone = atone;
  }

  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  protected boolean shouldNotFilterAsyncDispatch() {
    return false;
  }

  @Override
  protected void doFilterInternal(
      HttpServletRequest request, HttpServletResponse response, FilterChain chain)
      throws ServletException, IOException {
    String xid = request.getHeader(Atone.XID_HEADER);
    xid = xid == null ? request.getHeader(Atone.SEATA_HEADER) : xid;
    if (xid == null) {
      chain.doFilter(request, response);
      return;
    }
    var participant = (Participant) request.getAttribute(ATTRIBUTE);
    if (participant == null) {
      try {
        participant = atone.join(xid);
      } catch (IllegalArgumentException malformed) {
        response.sendError(HttpServletResponse.SC_BAD_REQUEST, malformed.getMessage());
        return;
      }
      request.setAttribute(ATTRIBUTE, participant);
      WebAsyncUtils.getAsyncManager(request)
          .registerCallableInterceptor(ATTRIBUTE, new OnWorker(participant));
    }
    response.setHeader(Atone.JOINED_HEADER, "true");
    var guarded = new GuardedResponse(response, participant);
    try (var entered = participant.enter()) {
      chain.doFilter(request, guarded);
    } catch (Throwable error) {
      participant.fail();
      throw error;
    } finally {
      if (!request.isAsyncStarted()) {
        guarded.before(response.getStatus());
        participant.close();
      }
    }
  }

  /** Sees an exception before a {@code @ControllerAdvice} can turn it into a 200. */
  @Override
  public ModelAndView resolveException(
      HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
    if (request.getAttribute(ATTRIBUTE) instanceof Participant participant) {
      participant.fail();
    }
    return null;
  }

  /** Carries the transaction to the thread that runs a controller's {@code Callable}. */
  private static final class OnWorker implements CallableProcessingInterceptor {
    private final Participant participant;
    private Atone.Entered entered;

    OnWorker(Participant participant) {
      this.participant = participant;
    }

    @Override
    public <T> void preProcess(NativeWebRequest request, Callable<T> task) {
      entered = participant.enter();
    }

    @Override
    public <T> void postProcess(NativeWebRequest request, Callable<T> task, Object result) {
      entered.close();
    }
  }

  /** Holds the first byte back until a rollback is decided. The caller could otherwise commit. */
  private static final class GuardedResponse extends HttpServletResponseWrapper {
    private final Participant participant;

    GuardedResponse(HttpServletResponse response, Participant participant) {
      super(response);
      this.participant = participant;
    }

    void before(int status) {
      if (status >= SC_INTERNAL_SERVER_ERROR) {
        participant.fail();
      }
      if (participant.hasConflict()) {
        setHeader(Atone.CONFLICT_HEADER, "true");
      }
      participant.beforeResponse();
    }

    @Override
    public void setStatus(int status) {
      before(status);
      super.setStatus(status);
    }

    @Override
    public void sendError(int status) throws IOException {
      before(status);
      super.sendError(status);
    }

    @Override
    public void sendError(int status, String message) throws IOException {
      before(status);
      super.sendError(status, message);
    }

    @Override
    public void sendRedirect(String location) throws IOException {
      before(SC_FOUND);
      super.sendRedirect(location);
    }

    @Override
    public ServletOutputStream getOutputStream() throws IOException {
      before(getStatus());
      return super.getOutputStream();
    }

    @Override
    public PrintWriter getWriter() throws IOException {
      before(getStatus());
      return super.getWriter();
    }

    @Override
    public void flushBuffer() throws IOException {
      before(getStatus());
      super.flushBuffer();
    }
  }
}
