//! `login` and `logout`.

use crate::support::clock::{date, unix_now};
use crate::support::exit::{Effect, Exit, Failure};
use crate::support::login_file::{Login, LoginFile};
use crate::support::options::Options;
use crate::support::{connect, password};
use rangedb_proto::v1::auth_client::AuthClient;
use rangedb_proto::v1::{LogOutRequest, LoginRequest, LoginResponse, RevokeTokensRequest};
use tonic::Code;

/// The longest time that gateways permit.
const LIFETIME_SECONDS: u32 = 12 * 3600;
const NEEDS_TLS: &str = "a login needs TLS: set --certs-dir or RANGEDB_CERTS_DIR";

#[derive(Debug, clap::Args)]
pub struct LoginArguments {
    /// Name of the user
    #[arg(long, value_name = "NAME")]
    user: String,
}

#[derive(Debug, clap::Args)]
pub struct LogoutArguments {
    /// Also invalidate all other tokens of the user, on all machines
    #[arg(long)]
    everywhere: bool,
}

/// Runs `login`.
pub async fn login(arguments: LoginArguments, options: &Options) -> Result<(), Failure> {
    let username = arguments.user;
    let mut client = client_of(None, options)?;
    let mut file = LoginFile::open()?;
    let password = password::read(&username).await?;
    let (user, lifetime_seconds) = (username.clone(), LIFETIME_SECONDS);
    let request = LoginRequest { username, password, lifetime_seconds };
    let issued = client.login(request).await.map_err(|status| match status.code() {
        // The usual message would recommend to log in.
        Code::Unauthenticated => Failure::new(Exit::Refused, status.message()),
        _ => Failure::of_status(&status, Effect::Read),
    })?;
    let LoginResponse { token, expires_at } = issued.into_inner();
    let login = Login { user, token, expires_at };
    file.logins.extend(options.gateways().into_iter().map(|gateway| (gateway, login.clone())));
    file.logins.retain(|_, login| login.expires_at > unix_now());
    file.save()?;
    eprintln!("rangedb-cli: {} is logged in until {}", login.user, date(expires_at));
    Ok(())
}

/// Runs `logout`.
pub async fn logout(arguments: LogoutArguments, options: &Options) -> Result<(), Failure> {
    let (mut file, gateways) = (LoginFile::open()?, options.gateways());
    let Some(login) = file.find(&gateways).cloned() else {
        return Err(Failure::not_met("nobody is logged in at these gateways"));
    };
    if arguments.everywhere {
        file.token(&gateways, unix_now())?;
        let request = RevokeTokensRequest { username: login.user.clone() };
        connect::written(client_of(Some(&login), options)?.revoke_tokens(request).await)?;
    }
    file.logins.retain(|_, other| *other != login);
    file.save()?;
    if arguments.everywhere || login.expires_at <= unix_now() {
        return Ok(());
    }
    end_token(&login, options).await.map_err(|failure| {
        let (user, until) = (&login.user, date(login.expires_at));
        let message = format!(
            "the token is deleted here, but a copy may work until {until}; end it with `auth user revoke {user}`: {}",
            failure.message
        );
        Failure::new(failure.exit, message)
    })
}

async fn end_token(login: &Login, options: &Options) -> Result<(), Failure> {
    match client_of(Some(login), options)?.log_out(LogOutRequest {}).await {
        // It has ended already.
        Err(status) if status.code() == Code::Unauthenticated => Ok(()),
        answer => connect::written(answer).map(drop),
    }
}

/// Uses the token of the login or none, also if the environment has other credentials.
fn client_of(
    login: Option<&Login>,
    options: &Options,
) -> Result<AuthClient<connect::TimedChannel>, Failure> {
    let mut credentials = connect::certificates(options)?;
    if !credentials.security().is_enabled() {
        return Err(Failure::usage(NEEDS_TLS));
    }
    if let Some(login) = login {
        credentials = credentials.with_api_key(&login.token)?;
    }
    Ok(AuthClient::new(connect::channel(&connect::lazy_as(options, &credentials)?)))
}
